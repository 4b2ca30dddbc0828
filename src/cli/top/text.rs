//! Fits text into the columns of a terminal. `fit` and `wrap` escape their text, so it may come from anybody.

use std::collections::VecDeque;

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
