//! Finds numbers in JSON text that would not be stored exactly.
//!
//! A number is stored as an integer of 64 bits or as an IEEE 754 double. A JSON parser silently rounds any number that
//! does not fit: `12345678901234567890123` becomes `1.2345678901234568e22`. So text from outside is checked before it
//! is parsed.

use serde_json::Value as Json;

/// A double can represent every number of up to 15 digits.
const DIGITS_SAFE: usize = 15;
/// No double has more digits than this.
const DIGITS_MAX: usize = 800;
/// Between these exponents a double has its full precision and cannot overflow.
const EXPONENT_SAFE: std::ops::Range<i64> = -290..290;

/// A number that cannot be stored as it was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{place} would be rounded to a float: send an integer of up to 64 bits, a float that fits a double, or a string \
     instead of the number {number}"
)]
pub struct InexactNumber {
    /// The path of the number, as in `` `limits.memory` ``. If the JSON names the field separately, the field name
    /// follows the path.
    pub place: String,
    /// The number as it was written, shortened if it is long.
    pub number: String,
    /// The line on which the number begins. Lines and columns count from 1.
    pub line: usize,
    pub column: usize,
}

/// Checks the numbers in JSON text. Invalid JSON passes, because the parser reports it.
pub fn check_numbers(text: &[u8]) -> Result<(), InexactNumber> {
    let mut at = 0;
    while at < text.len() {
        match text[at] {
            b'"' => at = end_of_string(text, at),
            b'-' | b'0'..=b'9' => {
                let len = text[at..]
                    .iter()
                    .take_while(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-'))
                    .count();
                let number = &text[at..at + len];
                if !is_exact(number) {
                    let number = String::from_utf8_lossy(&number[..len.min(40)]).into_owned();
                    let before = &text[..at];
                    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
                    let column = 1 + before.iter().rev().take_while(|byte| **byte != b'\n').count();
                    return Err(InexactNumber { place: place(text, at, at + len), number, line, column });
                }
                at += len;
            }
            _ => at += 1,
        }
    }
    Ok(())
}

/// The index after the string that begins at `at`.
fn end_of_string(text: &[u8], at: usize) -> usize {
    let mut end = at + 1;
    while let Some(byte) = text.get(end) {
        match byte {
            b'"' => return end + 1,
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    text.len()
}

fn is_exact(number: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(number) else { return true };
    // A double can hold 2^64 exactly. But the reader would get a float, with other digits.
    if number.strip_prefix(b"-").unwrap_or(number).iter().all(u8::is_ascii_digit) {
        return number.len() <= DIGITS_SAFE || text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok();
    }
    let Some((digits, exponent)) = significant(text) else { return true };
    if digits.len() <= DIGITS_SAFE && EXPONENT_SAFE.contains(&exponent) || digits.is_empty() {
        return true;
    }
    let Ok(double) = text.parse::<f64>() else { return true };
    // Print the double with as many digits as the input has. The digits must match the input.
    let kept = format!("{:.*e}", digits.len().clamp(1, DIGITS_MAX) - 1, double.abs());
    // At a power of two, the shortest form can end in another digit than the rounded one.
    let given = Some((digits, exponent));
    let shortest = || format!("{double:e}");
    double.is_finite() && (significant(&kept) == given || significant(&shortest()) == given)
}

/// Returns the significant digits of a number, and the exponent of the first digit. Leading and trailing zeros are
/// removed. Returns `None` if `text` is not a number.
fn significant(text: &str) -> Option<(String, i64)> {
    let (mantissa, exponent) =
        text.trim_start_matches('-').split_once(['e', 'E']).unwrap_or((text.trim_start_matches('-'), "0"));
    let exponent: i64 = exponent.parse().ok()?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = [whole, fraction].concat();
    let digits = all.trim_start_matches('0');
    let zeros = (all.len() - digits.len()) as i64;
    let digits = digits.trim_end_matches('0');
    Some((
        digits.to_owned(),
        if digits.is_empty() { 0 } else { exponent.saturating_add(whole.len() as i64 - 1 - zeros) },
    ))
}

/// Returns the path of the number at `start..end`. To find the path, it replaces the number with a marker and parses
/// the text. This is slow, but happens only after an error.
fn place(text: &[u8], start: usize, end: usize) -> String {
    const MARK: &str = "\"\u{1}the number\u{1}\"";
    let marked = [&text[..start], MARK.as_bytes(), &text[end..]].concat();
    let mark = Json::String(MARK.trim_matches('"').to_owned());
    // JSON text cannot contain a raw control character, so the marker is unique.
    let marked = String::from_utf8_lossy(&marked).replace('\u{1}', "\\u0001");
    let Ok(json) = serde_json::from_str::<Json>(&marked) else { return "the text".to_owned() };
    let mut path = String::new();
    let named = find(&json, &mark, &mut path).flatten();
    let path = if path.is_empty() { "the value".to_owned() } else { format!("`{path}`") };
    named.map_or(path.clone(), |name| format!("{path} of field `{name}`"))
}

/// Writes the path of `mark` into `path`. If `mark` is inside an operation or a patch, also returns the name of the
/// field that is changed.
fn find(json: &Json, mark: &Json, path: &mut String) -> Option<Option<String>> {
    let len = path.len();
    match json {
        Json::Array(items) => items.iter().enumerate().find_map(|(at, item)| {
            path.truncate(len);
            path.push_str(&format!("[{at}]"));
            find(item, mark, path)
        }),
        Json::Object(members) => {
            let found = members.iter().find_map(|(name, member)| {
                path.truncate(len);
                path.push_str(if len > 0 { "." } else { "" });
                path.push_str(name);
                find(member, mark, path)
            })?;
            let name =
                || ["field", "path"].iter().find_map(|key| members.get(*key)?.as_str().filter(|_| members.len() > 1));
            Some(found.or_else(|| name().map(str::to_owned)))
        }
        other => (other == mark).then_some(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_number_that_would_be_rounded_is_named_with_its_field() {
        for (text, place) in [
            (r#"{"a":1,"n":12345678901234567890123}"#, "`n`"),
            (r#"{"n":{"deep":[1,{"er":18446744073709551617}]}}"#, "`n.deep[1].er`"),
            (r#"{"n\"x":-9223372036854775809}"#, "`n\"x`"),
            (r#"{"n":18446744073709551616}"#, "`n`"),
            (r#"{"n":-100000000000000000000}"#, "`n`"),
            (r#"{"n":1e400}"#, "`n`"),
            (r#"{"n":1e-400}"#, "`n`"),
            (r#"{"n":0.12345678901234567891}"#, "`n`"),
            (r#"[{"field":"n","incr":12345678901234567890123}]"#, "`[0].incr` of field `n`"),
            (r#"[{"op":"add","path":"/n","value":1e999}]"#, "`[0].value` of field `/n`"),
            ("12345678901234567890123", "the value"),
        ] {
            let error = check_numbers(text.as_bytes()).unwrap_err();
            assert_eq!(error.place, place, "{text}");
        }
    }

    #[test]
    fn exact_numbers_pass_in_any_notation() {
        for text in [
            "18446744073709551615",
            "-9223372036854775808",
            "1e20",
            "18446744073709551616.0",
            "0.10000000000000001",
            "0.1000000000000000055511151231257827",
            // The double ends in 0625. Python rounds that half to the even digit, and Rust rounds it up.
            "10000000000000.062",
            "10000000000000.063",
            "1e23",
            "5e-324",
            "1.7976931348623157e308",
            "-0.0",
            "0e999",
            "100000.0000000000000000000000",
            r#"{"text 12345678901234567890123":"12345678901234567890123 \" 1e999"}"#,
            "{not json 1",
        ] {
            assert_eq!(check_numbers(text.as_bytes()), Ok(()), "{text}");
        }
    }

    #[test]
    fn every_power_of_two_passes_as_a_node_prints_it() {
        for float in std::iter::successors(Some(f64::from_bits(1)), |float| Some(float * 2.0)).take(2_098) {
            assert_eq!(check_numbers(serde_json::json!(float).to_string().as_bytes()), Ok(()));
        }
    }

    proptest! {
        #[test]
        fn printed_floats_and_integers_pass(float in any::<f64>(), int in any::<i64>()) {
            if float.is_finite() {
                prop_assert_eq!(check_numbers(serde_json::json!(float).to_string().as_bytes()), Ok(()));
                prop_assert_eq!(check_numbers(format!("{float:.16e}").as_bytes()), Ok(()));
            }
            prop_assert_eq!(check_numbers(int.to_string().as_bytes()), Ok(()));
        }

        #[test]
        fn an_accepted_number_keeps_its_digits(digits in "[1-9][0-9]{0,30}", fraction in "[0-9]{0,30}", exponent in -330i32..320) {
            let text = format!("{digits}.{fraction}0e{exponent}");
            if check_numbers(text.as_bytes()).is_ok() {
                let kept: f64 = text.parse().unwrap();
                let (wanted, _) = significant(&text).unwrap();
                let printed = |digits: usize| significant(&format!("{:.*e}", digits.max(1) - 1, kept)).unwrap().0;
                // An exact half may also have been rounded up.
                let halfway = wanted.parse::<u128>().ok().and_then(|wanted| Some((wanted.checked_mul(10)? - 5).to_string()));
                prop_assert!(printed(wanted.len()) == wanted || halfway == Some(printed(DIGITS_MAX)), "{}", kept);
            }
        }
    }
}
