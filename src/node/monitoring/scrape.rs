//! Reads values back from the text of `/metrics`. So a rule of an alert sees the same names as Prometheus does.

use std::collections::BTreeMap;

/// Metrics in the text format of Prometheus, as [`Metrics::render`](crate::runtime::metrics::Metrics::render) writes
/// them.
#[derive(Debug, Clone)]
pub struct Scrape(pub String);

impl Scrape {
    /// The sum of the series that have this name and at least these labels. `None` if there is no such series.
    pub fn sum<'a>(&self, name: &str, labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Option<f64> {
        let labels = labels.into_iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        self.sums(name, &labels, None).remove("")
    }

    /// Like [`Scrape::sum`], for each value of the label `by`. Without `by`, the only key is empty.
    pub fn sums(&self, name: &str, wanted: &BTreeMap<String, String>, by: Option<&str>) -> BTreeMap<String, f64> {
        let series = |line: &str| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            let mut labels = if labels.is_empty() { BTreeMap::new() } else { parse_labels(labels.strip_prefix('{')?)? };
            wanted.iter().all(|(key, value)| labels.get(key.as_str()) == Some(value)).then_some(())?;
            Some((by.map_or(Some(String::new()), |by| labels.remove(by))?, value.parse::<f64>().ok()?))
        };
        let mut sums = BTreeMap::new();
        for (subject, value) in self.0.lines().filter_map(series) {
            *sums.entry(subject).or_default() += value;
        }
        sums
    }
}

fn parse_labels(mut text: &str) -> Option<BTreeMap<&str, String>> {
    let mut labels = BTreeMap::new();
    while let Some((key, rest)) = text.split_once("=\"") {
        let mut rest = rest.chars();
        let mut value = String::new();
        loop {
            value.push(match rest.next()? {
                '"' => break,
                '\\' => rest.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?,
                plain => plain,
            });
        }
        labels.insert(key.trim_start_matches(','), value);
        text = rest.as_str();
    }
    Some(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_takes_only_whole_names_and_whole_labels() {
        let text = "# HELP a 7\na{x=\"1\",y=\"b c\"} 1\na{x=\"12\"} 2.0\na{xx=\"1\"} 4\na_total 8\nb 16\n# EOF\n";
        let sum = |name, labels: &[(&str, &str)]| {
            let labels: Vec<_> = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
            Scrape(text.to_owned()).sum(name, labels.iter().map(|(key, value)| (key, value)))
        };
        assert_eq!([sum("a", &[]), sum("b", &[]), sum("c", &[])], [Some(7.0), Some(16.0), None]);
        assert_eq!([sum("a", &[("x", "1")]), sum("a", &[("y", "b c"), ("x", "1")])], [Some(1.0); 2]);
        assert_eq!(sum("b", &[("x", "1")]), None);
    }
}
