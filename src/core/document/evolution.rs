//! Schema evolution: checks which changes of a schema are safe while other nodes still use the old schema, and merges
//! two concurrent changes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use super::schema::{FIELDS_MAX, Field, Schema};
use crate::crdt::FieldKind::{Map, Quorum};

/// The maximum number of former names of a field. Each read looks for cells under each name.
pub const FORMER_NAMES_MAX: usize = 16;
/// The maximum size of a default, as JSON. Each read of a document without the field copies it.
pub const DEFAULT_BYTES_MAX: usize = 4_000;

/// The reason why a change of a schema is refused: the new schema would hide or misread the writes of nodes that still
/// have the old one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IncompatibleChange {
    /// The new type cannot take over the writes of the old type.
    #[error(
        "field `{field}` cannot change from {from} to {to}, because a host that is offline may still write the old \
         type. Add a field of type {to} with another name, copy the values, and remove `{field}` when no host writes it"
    )]
    Type {
        /// The name of the field.
        field: String,
        /// The old type.
        from: String,
        /// The new type.
        to: String,
    },
    /// A former name of a field is missing, or is not in its place.
    #[error(
        "field `{field}` must keep its former names, because documents still use them: declare it with \
         renamed_from = {names:?}. `folkmoot schema show` prints the active schema"
    )]
    Names {
        /// The name of the field.
        field: String,
        /// The list that it needs.
        names: Vec<String>,
    },
    /// Two declared fields would become one.
    #[error("`{0}` and `{1}` are two fields, and a rename would mix their values: choose a name that is not in use")]
    Mixed(String, String),
}

impl Schema {
    /// The value that readers see while a document lacks this field.
    pub fn default_of(&self, name: &str) -> Option<&Json> {
        self.defaults.get(self.current_name(name))
    }

    /// Checks that `new` can replace this schema. `is_exempt` names the fields that may get any type.
    pub(super) fn check_change(&self, new: &Self, is_exempt: impl Fn(&str) -> bool) -> Result<(), IncompatibleChange> {
        let mut sources = BTreeMap::new();
        for (name, old) in &self.fields {
            let field = new.current_name(name);
            if let Some(other) = sources.insert(field, name) {
                return Err(IncompatibleChange::Mixed(other.clone(), name.clone()));
            }
            let keeps_names = self.names(name).zip(new.names(name).chain([""])).all(|(old, new)| old == new);
            if self.renamed_from.contains_key(name) && !keeps_names {
                let mut names: Vec<String> = self.names(name).map(str::to_owned).collect();
                names.pop_if(|last| last == field);
                return Err(IncompatibleChange::Names { field: field.to_owned(), names });
            }
            if let Some(to) = new.field(field).filter(|to| !old.can_become(to) && !is_exempt(name)) {
                return Err(IncompatibleChange::Type {
                    field: name.clone(),
                    from: old.described(),
                    to: to.described(),
                });
            }
        }
        Ok(())
    }

    /// Adds the renames, defaults and wider types of a concurrent schema that lost against this one.
    /// Programs on its side of the partition already rely on them.
    pub(crate) fn merge_concurrent(&mut self, loser: &Self) {
        for (name, field) in &loser.fields {
            let declared = loser.names(name).filter(|it| self.field(it).is_some());
            let mut own: BTreeSet<String> = declared.map(|it| self.current_name(it).to_owned()).collect();
            let is_needed = loser.renamed_from.contains_key(name) || loser.defaults.contains_key(name);
            if own.is_empty() && is_needed && self.fields.len() < FIELDS_MAX {
                self.fields.insert(name.clone(), *field);
                self.settings.extend(loser.settings.get(name).map(|settings| (name.clone(), settings.clone())));
                if let Some(former) = loser.renamed_from.get(name) {
                    self.renamed_to.extend(former.iter().map(|former| (former.clone(), name.clone())));
                    self.renamed_from.insert(name.clone(), former.clone());
                }
                own.insert(name.clone());
            }
            // If this schema has two fields with these names, they stay apart.
            let Some(own) = own.pop_first().filter(|_| own.is_empty()) else { continue };
            // So do two fields that got the same new name.
            if loser.current_name(self.stored_name(&own)) != name.as_str()
                && self.current_name(loser.stored_name(name)) != own
            {
                continue;
            }
            let Some(kept) = self.fields.get_mut(&own).filter(|kept| kept.kind != Quorum) else { continue };
            // Keeping the narrower type would be a change that `check_change` refuses.
            if kept.can_become(field) && !field.can_become(kept) {
                *kept = Field { overflow: kept.overflow, ttl_ms: kept.ttl_ms, has_history: kept.has_history, ..*field };
                self.settings.remove(&own);
                self.settings.extend(loser.settings.get(name).map(|settings| (own.clone(), settings.clone())));
            }
            if let Some(default) = loser.defaults.get(name).filter(|default| kept.check_default(default).is_ok()) {
                self.defaults.entry(own.clone()).or_insert_with(|| default.clone());
            }
            self.absorb_names(&own, loser, name);
        }
    }

    /// Gives the field `own` all names that the field `theirs` has in `loser`.
    fn absorb_names(&mut self, own: &str, loser: &Self, theirs: &str) {
        let is_new = |name: &&str| self.names(own).all(|known| known != *name);
        let new: Vec<&str> = loser.names(theirs).filter(is_new).collect();
        let mut names: Vec<String> = self.names(own).chain(new.iter().copied()).map(str::to_owned).collect();
        if new.is_empty() || names.len() > FORMER_NAMES_MAX {
            return;
        }
        let is_behind = new.contains(&theirs) && loser.current_name(own) == theirs;
        let current = if is_behind { theirs } else { own };
        names.pop_if(|last| last == current);
        move_entry(&mut self.fields, own, current);
        move_entry(&mut self.settings, own, current);
        move_entry(&mut self.defaults, own, current);
        let exclusive = self.rules.iter_mut().filter_map(|rule| rule.exclusive.as_mut());
        exclusive.chain(&mut self.embed).filter(|name| *name == own).for_each(|name| current.clone_into(name));
        self.renamed_from.remove(own);
        self.renamed_to.extend(names.iter().map(|name| (name.clone(), current.to_owned())));
        self.renamed_from.insert(current.to_owned(), names);
    }

    /// True if both schemas have the same former names and defaults.
    pub fn has_shape_of(&self, other: &Self) -> bool {
        self.renamed_from == other.renamed_from && self.defaults == other.defaults
    }

    /// Fills `renamed_to`. Fails unless each name belongs to one field.
    pub(super) fn index_names(&mut self) -> Result<(), String> {
        for (field, names) in &self.renamed_from {
            for name in names {
                let is_taken = name != field && self.fields.contains_key(name);
                if is_taken || self.renamed_to.insert(name.clone(), field.clone()).is_some() {
                    return Err(format!(
                        "`{name}` is a former name of `{field}`, so the schema cannot use it again: remove the other \
                         `{name}`, or choose another name for it"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Removes the default and the former names of the field that has or had this name.
    pub(super) fn remove_default_and_renames(&mut self, name: &str) {
        let field = self.current_name(name).to_owned();
        self.defaults.remove(&field);
        self.renamed_from.remove(&field);
        self.renamed_to.retain(|_, current| *current != field);
    }
}

impl Field {
    fn can_become(&self, new: &Self) -> bool {
        let keys = self.inner.zip(new.inner);
        self.kind.can_become(new.kind) && keys.is_none_or(|(old, new)| old.can_become(new))
    }

    pub(super) fn check_default(&self, default: &Json) -> Result<(), String> {
        let kind = self.kind;
        Err(if !kind.accepts(default) {
            format!("the `default` of a field of type {kind} must be {}", kind.expected())
        } else if kind.is_counter() && !default.is_i64() {
            "the `default` of a counter must be less than 2^63".to_owned()
        } else if kind == Map && default.as_object().is_some_and(|keys| !keys.is_empty()) {
            // The first writer of one key would have to store the other keys, which could overrule concurrent writes.
            "the `default` of a map must be {}: declare a field for each key that needs a default".to_owned()
        } else if !self.has_history {
            "past states would show the `default` of a field without history: remove one of the two keys".to_owned()
        } else if default.to_string().len() > DEFAULT_BYTES_MAX {
            format!("the `default` has more than {DEFAULT_BYTES_MAX} bytes: store the value in a document")
        } else {
            return Ok(());
        })
    }
}

fn move_entry<T>(map: &mut BTreeMap<String, T>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.to_owned(), value);
    }
}
