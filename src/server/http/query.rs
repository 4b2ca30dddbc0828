//! Parses query parameters. Each operation declares its parameters and refuses all others.

use std::collections::BTreeMap;

use folkmoot_contract::Durability;
use folkmoot_contract::url::decoded;
use folkmoot_core::engine::paxos::lock::NAME_MAX;

use super::problem::{Kind, Problem};

/// The default number of items on a page.
const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;

/// Lock names are the longest names in any list. So this parameter uses their length limit, `NAME_MAX`.
pub(crate) static AFTER: Parameter =
    Parameter::text("after", NAME_MAX, "Continue after this item: the `next` of the previous page.");

/// The paging parameter for lists of numbered items. These lists start with the newest item.
pub(crate) static BEFORE: Parameter =
    Parameter::number("before", "Continue before this number: the `next` of the previous page.");

pub(crate) static LIMIT: Parameter = Parameter {
    name: "limit",
    takes: Takes::Integer { min: 1, max: LIMIT_MAX },
    description: "The maximum number of items on a page (default 100). A page can have fewer items and still have a `next`.",
};

/// The definition of a query parameter. The API uses it for documentation and validation.
#[derive(Debug)]
pub(crate) struct Parameter {
    pub name: &'static str,
    pub takes: Takes,
    pub description: &'static str,
}

/// The valid values of a parameter.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Takes {
    Text { bytes_max: usize },
    Integer { min: u64, max: u64 },
    Flag,
    OneOf(&'static [&'static str]),
    Durability,
}

/// The validated parameters of one request.
#[derive(Debug, Default)]
pub(crate) struct Params {
    values: BTreeMap<&'static str, String>,
}

impl Params {
    pub fn parse(query: Option<&str>, allowed: &[&'static Parameter]) -> Result<Self, Problem> {
        let mut values = BTreeMap::new();
        for pair in query.unwrap_or("").split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decoded(name, true).ok_or_else(|| undecodable(name))?;
            let Some(parameter) = allowed.iter().find(|parameter| parameter.name == name) else {
                return Err(unknown(&name, allowed));
            };
            let value = decoded(value, true).ok_or_else(|| undecodable(parameter.name))?;
            parameter.check(&value)?;
            if values.insert(parameter.name, value).is_some() {
                let detail = format!("the parameter `{name}` is given twice: give it once");
                return Err(Problem::new(Kind::BadParameter, detail).with("parameter", name));
            }
        }
        Ok(Self { values })
    }

    /// The names and values of all given parameters, sorted by name.
    pub fn all(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().map(|(name, value)| (*name, value.as_str()))
    }

    pub fn text(&self, parameter: &Parameter) -> Option<&str> {
        self.values.get(parameter.name).map(String::as_str)
    }

    pub fn integer(&self, parameter: &Parameter) -> Option<u64> {
        self.text(parameter)?.parse().ok()
    }

    pub fn flag(&self, parameter: &Parameter) -> bool {
        self.text(parameter) == Some("true")
    }

    pub fn durability(&self, parameter: &Parameter) -> Option<Durability> {
        self.text(parameter)?.parse().ok()
    }

    /// The maximum number of items on the page.
    pub fn limit(&self) -> usize {
        self.integer(&LIMIT).unwrap_or(LIMIT_DEFAULT) as usize
    }

    /// The page begins after this item.
    pub fn after(&self) -> Option<&str> {
        self.text(&AFTER)
    }
}

impl Parameter {
    pub const fn text(name: &'static str, bytes_max: usize, description: &'static str) -> Self {
        Self { name, takes: Takes::Text { bytes_max }, description }
    }

    pub const fn number(name: &'static str, description: &'static str) -> Self {
        Self { name, takes: Takes::Integer { min: 0, max: u64::MAX }, description }
    }

    pub const fn flag(name: &'static str, description: &'static str) -> Self {
        Self { name, takes: Takes::Flag, description }
    }

    pub const fn one_of(name: &'static str, words: &'static [&'static str], description: &'static str) -> Self {
        Self { name, takes: Takes::OneOf(words), description }
    }

    fn check(&self, value: &str) -> Result<(), Problem> {
        let wrong = match self.takes {
            Takes::Text { bytes_max } => (value.len() > bytes_max).then(|| format!("at most {bytes_max} bytes")),
            Takes::Integer { min, max } => {
                let digits = !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit());
                let fits = digits && value.parse::<u64>().is_ok_and(|n| (min..=max).contains(&n));
                (!fits).then(|| format!("an integer from {min} to {max}"))
            }
            Takes::Flag => (!matches!(value, "true" | "false")).then(|| "true or false".to_owned()),
            Takes::OneOf(words) => (!words.contains(&value)).then(|| words.join(" or ")),
            Takes::Durability => {
                value.parse::<Durability>().is_err().then(|| "memory, local, quorum or replicas:N".to_owned())
            }
        };
        let Some(takes) = wrong else { return Ok(()) };
        let shown: String = value.chars().take(80).collect();
        let detail = format!("the parameter `{}` cannot be `{shown}`: use {takes}", self.name);
        Err(Problem::new(Kind::BadParameter, detail).with("parameter", self.name))
    }
}

fn unknown(name: &str, allowed: &[&'static Parameter]) -> Problem {
    let shown: String = name.chars().take(80).collect();
    let names: Vec<_> = allowed.iter().map(|parameter| parameter.name).collect();
    let allowed = if names.is_empty() { "no parameters".to_owned() } else { names.join(", ") };
    let detail = format!("this operation has no parameter `{shown}`: it takes {allowed}");
    Problem::new(Kind::BadParameter, detail).with("parameter", shown).with("allowed", names)
}

fn undecodable(name: &str) -> Problem {
    let shown: String = name.chars().take(80).collect();
    Problem::new(Kind::BadParameter, format!("`{shown}` has percent-escapes that are not UTF-8: encode it as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    static PREFIX: Parameter = Parameter::text("prefix", 8, "");

    fn parse(query: &str) -> Result<Params, String> {
        Params::parse(Some(query), &[&LIMIT, &PREFIX])
            .map_err(|problem| String::from_utf8_lossy(format!("{problem:?}").as_bytes()).into_owned())
    }

    #[test]
    fn values_are_decoded_and_checked() {
        let params = parse("limit=7&prefix=a%2Fb+c").unwrap();
        assert_eq!((params.integer(&LIMIT), params.text(&PREFIX)), (Some(7), Some("a/b c")));
        assert_eq!(Params::parse(None, &[]).unwrap().integer(&LIMIT), None);
    }

    #[test]
    fn unknown_repeated_and_malformed_parameters_are_refused_by_name() {
        assert!(parse("limits=1").unwrap_err().contains("takes limit, prefix"));
        assert!(parse("limit=1&limit=1").unwrap_err().contains("`limit` is given twice"));
        for wrong in ["limit=0", "limit=1001", "limit=-1", "limit=+1", "limit=", "limit", "limit=99999999999999999999"]
        {
            assert!(parse(wrong).unwrap_err().contains("from 1 to 1000"), "{wrong}");
        }
        assert!(parse("prefix=123456789").unwrap_err().contains("at most 8 bytes"));
        assert!(parse("prefix=%ff").unwrap_err().contains("UTF-8"));
        assert!(parse("prefix=%f").unwrap_err().contains("UTF-8"));
    }
}
