//! Reads values back from the text of `/metrics`. So a rule of an alert sees the same names as Prometheus does.

/// Metrics in the OpenMetrics text format, as [`Metrics::render`](super::metrics::Metrics::render) writes them.
#[derive(Debug, Clone)]
pub struct Scrape(pub String);

impl Scrape {
    /// The sum of the series that have this name and at least these labels. `None` if there is no such series.
    pub fn sum<'a>(&self, name: &str, labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Option<f64> {
        let escaped = |value: &str| value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
        // A quote in a value is escaped, so these texts cannot match inside a value.
        let wanted: Vec<String> =
            labels.into_iter().map(|(key, value)| format!(",{key}=\"{}\"", escaped(value))).collect();
        let value = |line: &str| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            let labels = if labels.is_empty() { String::new() } else { format!(",{}", labels.strip_prefix('{')?) };
            value.parse::<f64>().ok().filter(|_| wanted.iter().all(|label| labels.contains(label)))
        };
        self.0.lines().filter_map(value).reduce(|sum, value| sum + value)
    }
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
