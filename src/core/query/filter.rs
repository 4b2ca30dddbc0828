//! Parses the filter of a search, which is an expression in CEL (the Common Expression Language). Each field name in it
//! is replaced with a [`FieldPath`] that reads the value from a document.

use std::collections::BTreeSet;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, EntryExpr, Expr, LiteralValue, SelectExpr, SourceInfo, operators};
use serde_json::{Map, Value as Json};

use super::condition::{Condition, UndecidedReason, variable};
use super::outline::outline;
use super::read_once::ReadOnce;
use super::{FieldMention, FieldPath, FieldSource, KeyRanges, QueryError, SortKey, TypeCheck, hints};
use crate::conflict::expression::{ExpressionError, parse_untrusted};
use crate::conflict::variables::StepBudget;
use crate::document::field_path::Step;
use crate::document::settings::EXPRESSION_BYTES_MAX;

/// The maximum length of a filter. It is enough for a list of 400 UUIDs.
pub const FILTER_BYTES_MAX: usize = 16 << 10;
/// The maximum length of its [outline](super::outline).
const OUTLINE_BYTES_MAX: usize = EXPRESSION_BYTES_MAX;
/// Each read of a field decodes it. A filter with more repeated reads than this keeps the values that it has read.
const REREADS_MAX: usize = 4;

/// A condition on a document, in CEL: `power_state == "running" && memory_mb > 1024`.
///
/// - A bare name is a field, and `id` is the id of the document. `labels.env` is a member of a field. `doc["a-b"]`
///   names any field.
/// - A missing field or member is null. So `host != "ash"` matches a document without a host. `has(doc.host)` means
///   `host != null`.
/// - Values of different types are not equal. Integers and floats are one type.
/// - `<`, `<=`, `>` and `>=` are *undecided* for null and for values of different types. Every other error is also
///   undecided. `!` leaves it undecided, `false && …` is false, and `true || …` is true.
/// - A document matches only if the result is true.
#[derive(Debug)]
pub struct Filter {
    text: String,
    condition: Condition,
    fields: BTreeSet<String>,
    /// The keys that it reads, each after the name of its field.
    keys: BTreeSet<[String; 2]>,
    /// See [`REREADS_MAX`].
    keeps_values: bool,
    mentions: Vec<FieldMention>,
}

impl Filter {
    /// Parses an expression in CEL. The error gives the position of the mistake.
    pub fn parse(text: &str) -> Result<Self, QueryError> {
        Self::parse_with(text, Condition::of)
    }

    /// `compile` gets the text, the syntax tree with variables in place of fields, and the path of each variable.
    pub(super) fn parse_with(
        text: &str,
        compile: fn(&str, &IdedExpr, &[FieldPath]) -> Condition,
    ) -> Result<Self, QueryError> {
        if text.len() > FILTER_BYTES_MAX {
            let cause = format!("the filter has {} bytes: use at most {FILTER_BYTES_MAX}", text.len());
            return Err(QueryError::at(text, FILTER_BYTES_MAX, cause));
        }
        if text.trim().is_empty() {
            return Err(QueryError::at(text, 0, "the filter is empty: write a condition such as host == \"ash\""));
        }
        let outline = outline(text);
        if outline.len() > OUTLINE_BYTES_MAX {
            let cause = format!(
                "the filter has over {OUTLINE_BYTES_MAX} bytes besides its strings and the values in its lists: write \
                 a in [1, 2] instead of a == 1 || a == 2"
            );
            return Err(QueryError::at(text, 0, cause));
        }
        let (mut tree, source) = parse_untrusted(text, &outline).map_err(|error| syntax_error(text, &error))?;
        let mut names = PathRewriter {
            text,
            source,
            loop_variables: Vec::new(),
            paths: Vec::new(),
            reads: 0,
            mentions: Vec::new(),
        };
        names.replace(&mut tree)?;
        let fields: BTreeSet<String> = names.paths.iter().filter_map(FieldPath::field).map(str::to_owned).collect();
        Ok(Self {
            text: text.to_owned(),
            condition: compile(text, &tree, &names.paths),
            keys: names
                .paths
                .iter()
                .filter_map(|path| Some([path.field()?, path.first_key()?].map(str::to_owned)))
                .collect(),
            keeps_values: names.reads > fields.len() + REREADS_MAX,
            fields,
            mentions: names.mentions,
        })
    }

    /// The source from which it was parsed.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns true if a document matches. `fields` are its resolved values, and `id` is its id without the collection.
    pub fn matches(&self, id: &str, fields: &Map<String, Json>) -> bool {
        self.condition.test(&(id, fields), &StepBudget::default()) == Ok(true)
    }

    /// Like [`Filter::matches`], but reads only the fields that it needs, and says why a result is undecided. A filter
    /// can take up to 50 ms for one document.
    pub fn test(&self, document: &dyn FieldSource) -> Result<bool, UndecidedReason> {
        self.test_within(document, &StepBudget::default())
    }

    /// Like [`Filter::test`]. All parts of the filter share the budget in `spent`, and add their cost to it.
    pub fn test_within(&self, document: &dyn FieldSource, spent: &StepBudget) -> Result<bool, UndecidedReason> {
        if !self.keeps_values {
            return self.condition.test(document, spent);
        }
        self.condition.test(&ReadOnce::new(document, &self.fields, &self.keys), spent)
    }

    /// True if the filter needs no CEL interpreter. Such a filter is about as fast as a read of the document.
    pub fn is_native(&self) -> bool {
        self.condition.is_native()
    }

    /// The names of all fields that the filter reads, also of those that it writes with `doc`.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(String::as_str)
    }

    /// The bare field names in the filter.
    pub fn mentions(&self) -> &[FieldMention] {
        &self.mentions
    }

    /// The keys that a matching document can have at `path`. `None` if the filter does not restrict them.
    pub fn ranges(&self, path: &FieldPath) -> Option<KeyRanges> {
        self.condition.ranges(path)
    }

    /// Ranges of keys for some of the `indexed` paths, of which a matching document meets at least one, as in
    /// `from == "a" || to == "a"`. `None` if a document can match whatever it has at these paths.
    pub fn alternatives(&self, indexed: &[FieldPath]) -> Option<Vec<(FieldPath, KeyRanges)>> {
        self.condition.alternatives(indexed)
    }

    /// The paths at which a matching document has one of a few values, each with the keys of these values.
    pub fn required_keys(&self) -> Vec<(&FieldPath, Vec<SortKey>)> {
        self.condition.required_keys()
    }

    /// The ids that a matching document can have. `None` if the filter does not list them.
    pub fn ids(&self) -> Option<BTreeSet<&str>> {
        self.condition.ids()
    }

    /// Starts a check of the types that the filter expects.
    pub fn type_check(&self) -> TypeCheck<'_> {
        TypeCheck::of(&self.condition)
    }
}

/// Translates the parser's message, which lists the tokens of its grammar.
fn syntax_error(text: &str, error: &ExpressionError) -> QueryError {
    let start: usize = text.split_inclusive('\n').take(error.line - 1).map(str::len).sum();
    let mut offset = text[start..].char_indices().nth(error.column - 1).map_or(text.len(), |(at, _)| start + at);
    let rest = &text[offset..];
    let cause = if let Some(name) = error.cause.strip_prefix("there is no function `") {
        let name = name.trim_end_matches('`');
        offset = text.find(&format!("{name}(")).unwrap_or(0);
        hints::for_function(name)
    } else if error.cause.contains("has()") {
        "`has` needs a name with a dot: write has(doc.host), or host != null".to_owned()
    } else if error.cause.contains("reserved identifier") {
        "this word is reserved: write a field with this name like doc[\"namespace\"]".to_owned()
    } else if !error.cause.starts_with("Syntax error") {
        error.cause.clone()
    } else if rest.trim().is_empty() {
        "the filter ends too early: add the missing value or bracket".to_owned()
    } else if rest.starts_with(['"', '\'']) && error.cause.contains("token recognition") {
        "this string has no closing quote, or has a wrong escape".to_owned()
    } else {
        let len = if rest.starts_with(['=', ',']) { 1 } else { 20 };
        let word: String = rest.chars().take_while(|c| !c.is_whitespace()).take(len).collect();
        format!("unexpected `{word}`: {}", hints::for_syntax(&text[..offset], rest))
    };
    QueryError::at(text, offset, cause)
}

/// Walks the syntax tree of a filter, and replaces each reference to a field, such as `labels.env`, with a numbered
/// variable. It collects the path that each variable stands for.
struct PathRewriter<'t> {
    text: &'t str,
    source: SourceInfo,
    loop_variables: Vec<String>,
    paths: Vec<FieldPath>,
    /// The number of replaced paths, with repetitions.
    reads: usize,
    mentions: Vec<FieldMention>,
}

impl PathRewriter<'_> {
    fn replace(&mut self, node: &mut IdedExpr) -> Result<(), QueryError> {
        if let Some((root, name, steps)) = segments(node).filter(|(_, name, _)| !self.loop_variables.contains(name)) {
            let is_has = matches!(&node.expr, Expr::Select(select) if select.test);
            let path = self.path(root, name, steps)?;
            self.reads += 1;
            let known = self.paths.iter().position(|known| *known == path);
            let value = variable(known.unwrap_or(self.paths.len()));
            self.paths.extend(known.is_none().then_some(path));
            *node = if is_has { is_not_null(value) } else { value };
            return Ok(());
        }
        match &mut node.expr {
            Expr::Select(select) => self.replace(&mut select.operand),
            Expr::Call(call) => {
                call.target.iter_mut().map(AsMut::as_mut).chain(&mut call.args).try_for_each(|part| self.replace(part))
            }
            Expr::List(list) => list.elements.iter_mut().try_for_each(|part| self.replace(part)),
            Expr::Map(map) => map.entries.iter_mut().try_for_each(|entry| match &mut entry.expr {
                EntryExpr::MapEntry(entry) => self.replace(&mut entry.key).and(self.replace(&mut entry.value)),
                EntryExpr::StructField(field) => self.replace(&mut field.value),
            }),
            Expr::Comprehension(made) => {
                self.replace(&mut made.iter_range)?;
                let outside = self.loop_variables.len();
                self.loop_variables.extend([made.iter_var.clone(), made.accu_var.clone()]);
                self.loop_variables.extend(made.iter_var2.clone());
                self.replace(&mut made.loop_step)?;
                self.loop_variables.truncate(outside);
                Ok(())
            }
            Expr::Struct(_) => Err(QueryError::at(self.text, self.offset(node.id), "a filter cannot use `Type{…}`")),
            Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => Ok(()),
        }
    }

    /// `root` is the id of the syntax node that has the first name.
    fn path(&mut self, root: u64, name: String, steps: Vec<Step>) -> Result<FieldPath, QueryError> {
        let offset = self.offset(root);
        match name.as_str() {
            "id" if steps.is_empty() => Ok(FieldPath::default()),
            "id" => Err(QueryError::at(self.text, offset, "the id has no members: write doc.id for a field")),
            "doc" => FieldPath::of_steps(steps)
                .ok_or_else(|| QueryError::at(self.text, offset, "`doc` needs a field: write doc[\"name\"]")),
            _ => {
                let path = FieldPath { field: Some(name), steps };
                self.mentions.extend(FieldMention::of(&path, offset));
                Ok(path)
            }
        }
    }

    fn offset(&self, id: u64) -> usize {
        self.source.offset_for(id).map_or(0, |(start, _)| start as usize)
    }
}

/// For `a.b["c"][0]`, the id and the name of the syntax node `a`, and the steps after it. `None` for any other
/// expression.
fn segments(mut node: &IdedExpr) -> Option<(u64, String, Vec<Step>)> {
    let mut steps = Vec::new();
    loop {
        match &node.expr {
            Expr::Ident(name) => {
                steps.reverse();
                return Some((node.id, name.clone(), steps));
            }
            Expr::Select(SelectExpr { operand, field, test }) if !test || steps.is_empty() => {
                steps.push(Step::Key(field.clone()));
                node = operand;
            }
            Expr::Call(call) if call.func_name == operators::INDEX => {
                let [operand, IdedExpr { expr: Expr::Literal(literal), .. }] = &call.args[..] else { return None };
                steps.push(match literal {
                    LiteralValue::String(key) => Step::Key(key.inner().to_owned()),
                    LiteralValue::Int(index) => Step::Index(usize::try_from(*index.inner()).ok()?),
                    _ => return None,
                });
                node = operand;
            }
            _ => return None,
        }
    }
}

fn is_not_null(value: IdedExpr) -> IdedExpr {
    let args = vec![value, IdedExpr { id: 0, expr: Expr::Literal(LiteralValue::Null) }];
    IdedExpr { id: 0, expr: Expr::Call(CallExpr { func_name: operators::NOT_EQUALS.to_owned(), target: None, args }) }
}
