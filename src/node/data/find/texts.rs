//! Says which texts get a vector from the embeddings endpoint, and whether a stored vector still belongs to its text.

use folkmoot_core::document::collections;
use folkmoot_core::document::field_path::FieldPath;
use folkmoot_core::document::schema::{EMBEDDING_FIELDS, Schema};
use folkmoot_core::query::{FieldReader, FieldSource};
use folkmoot_fleet::knowledge::statement::{COLLECTION, hash};
use folkmoot_fleet::vector::{Embedding, UnitVector};
use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

/// The embedding of a text, and the model that computed it.
#[derive(Debug)]
pub(crate) struct ModelEmbedding {
    pub embedding: Embedding,
    /// `None` if a client has computed the vector.
    pub model: Option<String>,
}

impl ModelEmbedding {
    /// `None` if the document has no valid vector, or if a node computed it for an earlier text.
    pub fn of(fields: &Map<String, Json>, text: &str) -> Option<Self> {
        let [embedding, model, hashes] = EMBEDDING_FIELDS.map(|name| fields.get(name).unwrap_or(&Json::Null));
        let model = match hashes.as_str().and_then(|both| both.strip_prefix(&short_hash(embedding))) {
            Some(of_text) if of_text != short_hash(&json!(text)) => return None,
            Some(_) => model.as_str().map(str::to_owned),
            None => None,
        };
        // A client can store a list of vectors. The first one stands for the list.
        let embedding = Embedding::deserialize(embedding).or_else(|_| Embedding::deserialize(&embedding[0])).ok()?;
        UnitVector::of(&embedding).is_ok().then_some(Self { embedding, model })
    }

    pub fn fields(&self, text: &str) -> Vec<(String, Json)> {
        let hashes = short_hash(&json!(self.embedding)) + &short_hash(&json!(text));
        let values = [json!(self.embedding), json!(self.model), json!(hashes)];
        EMBEDDING_FIELDS.map(str::to_owned).into_iter().zip(values).collect()
    }
}

/// The path of the text, if the documents of this collection get vectors.
pub(crate) fn text_field<'a>(collection: &str, schema: &'a Schema) -> Option<&'a str> {
    if collection == COLLECTION {
        return Some("content");
    }
    schema.embed.as_deref().filter(|_| collections::find(collection).is_none())
}

/// `None` if the document has no text at `path`, or only white space.
pub(crate) fn text_at(document: &dyn FieldSource, path: &str) -> Option<String> {
    // A field with exactly this name wins, because stored schemas mean that one.
    let value = document.field(path).or_else(|| {
        let path = FieldPath::of_schema(path);
        path.field().is_some().then(|| path.read(document))
    })?;
    value.as_str().filter(|text| !text.trim().is_empty()).map(str::to_owned)
}

/// True if the document has a text, but no vector, or only that of an earlier text.
pub(super) fn lacks_vector(reader: &FieldReader<'_>, text_field: &str) -> bool {
    let Some(text) = text_at(reader, text_field) else { return false };
    let stored = |name: &str| Some((name.to_owned(), reader.field(name)?.into_owned()));
    ModelEmbedding::of(&EMBEDDING_FIELDS.into_iter().filter_map(stored).collect(), &text).is_none()
}

fn short_hash(value: &Json) -> String {
    hash(value)[..12].to_owned()
}
