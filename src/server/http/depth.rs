//! Limits the nesting of JSON in requests.
//!
//! Many parsers refuse JSON with 128 levels. An answer wraps a stored value in more levels than the request did. So
//! without a lower limit, one accepted value could make a whole list unreadable.

use folkmoot_core::crdt::value::LEVELS_MAX;

/// The limit for one line of an import. An export wraps each value, and the import must accept it again.
pub(crate) const LINE_DEPTH_MAX: usize = LEVELS_MAX + 10;

/// The number of levels of arrays and objects in a JSON text.
pub fn depth_of(text: &[u8]) -> usize {
    let mut bytes = text.iter();
    let mut is_in_string = false;
    let mut depth = 0_usize;
    let mut deepest = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if is_in_string => {}
            b'[' | b'{' => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

pub(crate) fn check_depth(text: &[u8], depth_max: usize) -> Result<(), String> {
    match depth_of(text) {
        depth if depth <= depth_max => Ok(()),
        depth => Err(format!("the JSON has {depth} levels, but the limit is {depth_max}: send deeper values as text")),
    }
}
