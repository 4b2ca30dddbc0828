//! Fits text into the columns of a terminal. `fit` and `wrap` escape their text, so it may come from anybody.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use folkmoot_terminal::output::word;
use ratatui::text::Span;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Pads or cuts the text, so that it takes exactly `width` columns.
pub fn fit(text: &str, width: usize) -> String {
    let mut text = word(text).into_owned();
    if width_of(&text) > width {
        // Cut roughly first, because each step of the loop measures the whole text.
        text = text.chars().take(2 * width).collect();
        while width_of(&text) >= width && text.pop().is_some() {}
        text.extend((width > 0).then_some('…'));
    }
    let padding = " ".repeat(width.saturating_sub(width_of(&text)));
    text + &padding
}

/// Shortens each name to `width` characters. Hosts often differ only in a number, so this tries cuts at the end, in the
/// middle and at both ends, and takes the first that tells the most names apart.
pub fn short_names<'n>(names: &[&'n str], width: usize) -> BTreeMap<&'n str, String> {
    let room = width.saturating_sub(1);
    let longest = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    // A cut keeps `head` characters of the start, and a part that ends `skipped` characters before the end.
    let cut = |name: &str, (head, skipped): (usize, usize)| {
        let chars = Vec::from_iter(name.chars());
        if chars.len() <= width {
            return name.to_owned();
        }
        let end = chars.len().saturating_sub(skipped).max(room);
        let part = &chars[end - (room - head).saturating_sub(usize::from(skipped > 0))..end];
        String::from_iter(chars[..head].iter().chain(&['…']).chain(part).chain((skipped > 0).then_some(&'…')))
    };
    let heads = [room, room / 2].into_iter().chain(0..room).map(|head| (head, 0));
    let mut best = (0, (room, 0));
    for way in heads.chain((1..longest).map(|skipped| (0, skipped))) {
        let distinct = BTreeSet::from_iter(names.iter().map(|name| cut(name, way))).len();
        if distinct > best.0 {
            best = (distinct, way);
        }
        if distinct == names.len() {
            break;
        }
    }
    names.iter().map(|&name| (name, cut(name, best.1))).collect()
}

/// Breaks the text between words. A word that is longer than a line is cut.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for next in word(text).split_whitespace() {
        match lines.last_mut().filter(|line| width_of(line) + 1 + width_of(next) <= width) {
            Some(line) => line.extend([" ", next]),
            None => lines.push(fit(next, width).trim_end().to_owned()),
        }
    }
    lines
}

/// A number in at most five characters, up to 9,999 G.
pub fn compact(count: u64) -> String {
    match count {
        0..100_000 => count.to_string(),
        100_000..10_000_000 => format!("{}k", count / 1_000),
        10_000_000..10_000_000_000 => format!("{}M", count / 1_000_000),
        _ => format!("{}G", count / 1_000_000_000),
    }
}

/// One bar for each of the last `width` samples, and the largest of them. Only 0 has the lowest bar.
pub fn sparkline(samples: &VecDeque<u64>, width: usize) -> (String, u64) {
    let visible = samples.range(samples.len().saturating_sub(width)..);
    let peak = visible.clone().copied().max().unwrap_or(0);
    let bar = |sample: &u64| BARS[(u128::from(*sample) * 7).div_ceil(u128::from(peak.max(1))) as usize];
    (format!("{:>width$}", visible.map(bar).collect::<String>()), peak)
}

fn width_of(text: &str) -> usize {
    Span::raw(text).width()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_names_stay_apart() {
        let short = |names: &[&str]| Vec::from_iter(short_names(names, 9).into_values());
        assert_eq!(short(&["ash.example.org", "oak"]), ["ash.exam…", "oak"]);
        assert_eq!(short(&["gpu-host-eu-01", "gpu-host-eu-02"]), ["gpu-…u-01", "gpu-…u-02"]);
        assert_eq!(short(&["gpu-host-1.example.org", "gpu-host-2.example.org"]), ["…1.examp…", "…2.examp…"]);
    }
}
