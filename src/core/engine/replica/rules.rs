//! Checks a planned write against the rules of its schema that concern one document. So only a merge or a restore can
//! break such a rule.

use crate::conflict::detector::{CompiledRule, document_variables};
use crate::conflict::variables::StepBudget;
use crate::document::address::collection_of;
use crate::document::{CellKey, Document, DocumentView, NamedParts, PlannedOp, builtin};
use crate::engine::Replica;

/// A rule that a write would break.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenRule {
    /// The name of the rule.
    pub rule: String,
    /// Why its check fails.
    pub cause: String,
}

impl Replica {
    /// The first rule that a document would break after its planned ops, each of which comes with its position in the
    /// transaction. A rule that is broken already does not count, if the ops leave its values as they are.
    pub fn broken_rule(&self, name: &str, ops: &[(usize, &PlannedOp)]) -> Option<BrokenRule> {
        let schema = self.schemas().of(collection_of(name)).0;
        let detector = self.schemas().detector(collection_of(name));
        let is_touched = |rule: &&CompiledRule| {
            let mut fields = ops.iter().filter_map(|(_, op)| CellKey::decode(&op.key)).map(|key| key.field);
            // The cells without a field create and delete the document.
            fields.any(|field| field.is_empty() || rule.reads_field(schema.current_name(field)))
        };
        // The built-in rules watch what the hosts report, and a report of bad news must not be refused.
        let built_in = builtin(collection_of(name)).map_or(&[][..], |schema| &schema.rules);
        let is_enforced = |rule: &&CompiledRule| rule.rule.refuses_writes() && !built_in.contains(&rule.rule);
        let mut rules = detector.rules().iter().filter(is_enforced).filter(is_touched).peekable();
        rules.peek()?;
        let after = self.document_after(name, ops);
        let spent = StepBudget::default();
        rules.find_map(|rule| {
            let fields = self.view_for(rule, name, &after)?.fields;
            let cause = rule.violation(&document_variables(name, &fields, &spent))?;
            let before = self.state().document(name).and_then(|before| self.view_for(rule, name, before));
            let is_left_alone = before.is_some_and(|before| {
                let mut read = fields.keys().chain(before.fields.keys()).filter(|field| rule.reads_field(field));
                read.all(|field| fields.get(field) == before.fields.get(field))
            });
            (!is_left_alone).then(|| BrokenRule { rule: rule.rule.name.clone(), cause })
        })
    }

    /// At least those fields of a document that the rule reads. `None` if the document does not exist.
    fn view_for(&self, rule: &CompiledRule, name: &str, document: &Document) -> Option<DocumentView> {
        if let Some(fields) = &rule.fields {
            let mut parts = NamedParts::default();
            fields.iter().for_each(|field| parts.add(field, None));
            let view = parts.view(document, self.schemas().of(collection_of(name)).0, self.state().replica_table())?;
            // The resolver of a conflict may look at any field.
            if view.siblings.is_empty() {
                return Some(view);
            }
        }
        self.documents().view_uncached(name, document)
    }
}
