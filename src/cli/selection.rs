//! Which documents an argument names. Every command reads such an argument with this parser, so that a name, a prefix
//! and a star mean the same everywhere.
//!
//! A command may refuse a form that it cannot serve, but never gives it another meaning. The routes of the API each
//! have their own way to select, and stay as they are. So a command asks the node for the nearest superset, and drops
//! the rest with [`Documents::contains`].

use std::fmt;
use std::str::FromStr;

use folkmoot_contract::Scope;
use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_contract::base::shell;
use folkmoot_core::document::Address;
use folkmoot_core::document::address::{AddressError, check_collection, split_name};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::word;
use serde_json::Value;

/// The refusal of a search that the node must finish itself, so that the command cannot drop documents afterwards.
pub const NEEDS_FINAL_STAR: &str =
    "takes a star only at the end. Select the rest with a filter, as in --where 'id.endsWith(\"/state\")'";

/// The documents that a user has selected.
///
/// | text | selects |
/// |---|---|
/// | `vms/vm-1` | this document, and not `vms/vm-10` |
/// | `vms`, `vms/` | a collection |
/// | `config/app/` | the documents whose names begin like this |
/// | `vms/eu-*`, `jobs/*/state`, `*` | the names that match. A star stands for any text, also with slashes |
/// | `=jobs/*` | the one document with this name, even if it has a star or ends with a slash |
#[derive(Debug, Clone)]
pub struct Documents {
    text: String,
    form: Form,
}

#[derive(Debug, Clone)]
enum Form {
    One(Address),
    /// The start of the names. It contains the slash after the collection, or is empty.
    Prefix(String),
    /// Any other use of stars.
    Pattern(NamePattern),
}

impl FromStr for Documents {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let form = match (text.strip_prefix('='), text.split_once('*')) {
            (Some(name), _) => Form::One(Address::parse(name)?),
            (None, Some((start, rest))) => {
                check_start(start)?;
                match rest.is_empty() && (start.is_empty() || start.contains('/')) {
                    true => Form::Prefix(start.to_owned()),
                    false => Form::Pattern(NamePattern::new(text)),
                }
            }
            (None, None) if text.ends_with('/') => {
                check_start(text)?;
                Form::Prefix(text.to_owned())
            }
            (None, None) if text.contains('/') => Form::One(Address::parse(text)?),
            (None, None) => {
                check_collection(text)?;
                Form::Prefix(format!("{text}/"))
            }
        };
        Ok(Self { text: text.to_owned(), form })
    }
}

/// Refuses a text with which no name can begin, because its collection is not valid.
fn check_start(start: &str) -> Result<(), AddressError> {
    match split_name(start) {
        Some((collection, _)) => check_collection(collection),
        None if start.is_empty() => Ok(()),
        None => check_collection(start),
    }
}

/// The parser of a command that works on one document.
pub fn one(text: &str) -> Result<Address, String> {
    let documents: Documents = text.parse().map_err(|error: AddressError| error.to_string())?;
    if let Form::One(address) = documents.form {
        return Ok(address);
    }
    let mut refusal = format!(
        "this command takes one document, as collection/id. To list the documents of `{text}`, run `folkmoot {} {}`",
        if documents.collection().is_some() { "ls" } else { "export" },
        documents.quoted()
    );
    if Address::parse(text).is_ok() {
        refusal += &format!(". If one document has exactly this name, write {}", quoted(&format!("={text}")));
    }
    Err(refusal)
}

impl Documents {
    /// True if the document with this name, `collection/id`, is selected.
    pub fn contains(&self, name: &str) -> bool {
        match &self.form {
            Form::One(address) => name == address.as_str(),
            Form::Prefix(start) => name.starts_with(start),
            Form::Pattern(pattern) => pattern.matches(name),
        }
    }

    /// The document, if the text can select only one.
    pub fn address(&self) -> Option<&Address> {
        match &self.form {
            Form::One(address) => Some(address),
            Form::Prefix(_) | Form::Pattern(_) => None,
        }
    }

    /// True if a star stands in the middle of the text, or in the name of the collection.
    pub fn is_pattern(&self) -> bool {
        matches!(self.form, Form::Pattern(_))
    }

    /// True if the text is what `"jobs/$id"` becomes when the variable is empty.
    pub fn ends_with_slash(&self) -> bool {
        self.address().is_none() && self.text.ends_with('/')
    }

    /// The text with which all selected names begin.
    pub fn start(&self) -> &str {
        match &self.form {
            Form::One(address) => address.as_str(),
            Form::Prefix(start) => start,
            Form::Pattern(pattern) => pattern.start(),
        }
    }

    /// The collection, unless the documents can be in several.
    pub fn collection(&self) -> Option<&str> {
        split_name(self.start()).map(|(collection, _)| collection)
    }

    /// The collection and the start of the ids, for a `command` that works on one collection.
    pub fn in_one_collection(&self, command: &str) -> Result<(&str, &str), Error> {
        split_name(self.start()).ok_or_else(|| {
            Error::Usage(format!(
                "`{command}` works on one collection at a time: put its name before the star, as in 'vms/*'. \
                 `folkmoot ls` lists the collections, and `folkmoot export {}` prints the documents of several",
                self.quoted()
            ))
        })
    }

    /// Narrows the filter of a search, which the node applies to all names with the [start](Self::start), to the one
    /// selected document. Any other selection leaves the filter as it is.
    pub fn narrow(&self, filter: Option<String>) -> Option<String> {
        let Some(address) = self.address() else { return filter };
        let is_it = format!("id == {}", Value::from(address.id()));
        Some(filter.map_or_else(|| is_it.clone(), |filter| format!("({filter}) && {is_it}")))
    }

    /// The `prefix` of a watch. For one document, the node also sends those with longer names.
    pub fn for_watch(&self) -> String {
        match &self.form {
            Form::Pattern(_) => self.text.clone(),
            Form::One(_) | Form::Prefix(_) => format!("={}", self.start()),
        }
    }

    /// The `documents` of a diff or a restore. For a pattern, the node selects all names with its start.
    pub fn for_history(&self) -> String {
        match &self.form {
            Form::Pattern(_) if self.collection().is_none() => "*".to_owned(),
            Form::Pattern(_) => format!("{}*", self.start()),
            Form::One(_) | Form::Prefix(_) => self.text.clone(),
        }
    }

    /// The scope of a token, which the node must enforce exactly.
    pub fn to_scope(&self) -> Result<Scope, String> {
        let text = match &self.form {
            _ if self.collection().is_none() => {
                return Err("name each collection without a star, or leave out the option to allow all".to_owned());
            }
            Form::Pattern(pattern) => {
                return Err(format!(
                    "a token can have a star only at the end, as in {}. If the id contains a star, write {}",
                    quoted(&format!("{}*", pattern.start())),
                    quoted(&format!("={self}"))
                ));
            }
            Form::One(address) if address.id().ends_with(['*', '/']) => {
                return Err("a token cannot be limited to one id that ends with a star or a slash".to_owned());
            }
            Form::One(address) => address.to_string(),
            Form::Prefix(start) => format!("{start}*"),
        };
        text.parse().map_err(|error: AddressError| error.to_string())
    }

    /// Advice for a user who has named one document that does not exist, and may have meant the start of names.
    pub fn advice_if_missing(&self) -> Option<String> {
        let name = self.address()?;
        let longer = quoted(&format!("{name}*"));
        Some(format!("no document is named {name}. For all names that begin like this, write {longer}"))
    }

    /// The text as an argument for a shell.
    pub fn quoted(&self) -> String {
        quoted(&self.text)
    }
}

impl fmt::Display for Documents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Quotes an argument for a shell, in a message that may have several lines.
pub fn quoted(text: &str) -> String {
    shell::quote(&word(text)).into_owned()
}
