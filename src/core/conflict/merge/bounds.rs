//! Limits on the size and the depth of the JSON values in a three-way merge, which bound its time and its stack. The
//! values come from other nodes, so they are measured before anything else reads them.

use serde_json::Value as Json;

/// The maximum number of sides in a merge. A higher number of siblings indicates a faulty writer.
pub const SIDES_MAX: usize = 64;

/// The maximum nesting depth of objects and lists. The merge recurses once per level and uses less than 2 KB of stack
/// each time. So it needs at most 128 KB of stack.
pub const DEPTH_MAX: usize = 64;

/// The maximum number of JSON values in the base and all sides together. This is enough for two siblings of the maximum
/// size, even if they consist only of tiny values.
pub const NODES_MAX: usize = 1 << 20;

/// The maximum length of each list in a report (`overruled` and `settled`). Each list takes up to about 1 MB.
pub const ENTRIES_MAX: usize = 4096;

/// The limit that an input of a merge exceeds: the depth of nesting, or the total number of JSON values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExceededLimit {
    Depth,
    Nodes,
}

/// Subtracts the number of values in `json` from `nodes`.
pub(super) fn check_limits(json: &Json, nodes: &mut usize) -> Result<(), ExceededLimit> {
    *nodes = nodes.checked_sub(1).ok_or(ExceededLimit::Nodes)?;
    descend(json, 0, nodes)
}

fn descend(json: &Json, depth: usize, nodes: &mut usize) -> Result<(), ExceededLimit> {
    let (len, children): (usize, &mut dyn Iterator<Item = &Json>) = match json {
        Json::Array(items) => (items.len(), &mut items.iter()),
        Json::Object(map) => (map.len(), &mut map.values()),
        _ => return Ok(()),
    };
    if depth == DEPTH_MAX {
        return Err(ExceededLimit::Depth);
    }
    *nodes = nodes.checked_sub(len).ok_or(ExceededLimit::Nodes)?;
    children
        .filter(|child| child.is_array() || child.is_object())
        .try_for_each(|child| descend(child, depth + 1, nodes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_value_counts_once() {
        let mut nodes = 10;
        check_limits(&json!({"a": [1, 2, {"b": null}], "c": "x"}), &mut nodes).unwrap();
        assert_eq!(nodes, 3);
        assert_eq!(check_limits(&json!([1, 2, 3]), &mut nodes), Err(ExceededLimit::Nodes));
    }

    #[test]
    fn the_deepest_value_allowed_passes_and_one_deeper_does_not() {
        let nested = |depth: usize| (0..depth).fold(json!(1), |inner, _| json!([inner]));
        assert_eq!(check_limits(&nested(DEPTH_MAX), &mut 1000), Ok(()));
        assert_eq!(check_limits(&nested(DEPTH_MAX + 1), &mut 1000), Err(ExceededLimit::Depth));
    }
}
