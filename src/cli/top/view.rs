//! Draws the state as lines of text. A small terminal loses the advice, the charts and the matrix first.
//!
//! Each colour also has a word or a sign beside it, so the screen works without colours.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use folkmoot_contract::{HealthScore, Lag, MemberLag};
use folkmoot_terminal::output::word;
use ratatui::Frame;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

use super::findings::{FleetFinding, Tone, state_of, tone_of};
use super::state::State;
use super::text::{compact, fit, short_names, sparkline, wrap};

/// A smaller terminal shows neither advice nor charts.
const ROOMY_HEIGHT: usize = 20;
const ROOMY_WIDTH: usize = 60;
/// A shorter terminal shows only the advice of the first finding.
const TALL_HEIGHT: usize = 36;
const NAME_WIDTH_MAX: usize = 24;
/// The width of `unreachable`, the longest state, and a space.
const STATE_WIDTH: usize = 12;
/// The width of `WRITES/S`, and a space.
const NUMBER_WIDTH: usize = 9;
const WRITER_WIDTH_MAX: usize = 14;

type Lines = Vec<Line<'static>>;

#[derive(Debug)]
pub struct View {
    has_colour: bool,
    /// The first visible row of the members.
    pub first_row: usize,
}

impl View {
    pub fn new(has_colour: bool) -> Self {
        Self { has_colour, first_row: 0 }
    }

    pub fn draw(&mut self, frame: &mut Frame<'_>, state: &State, now: Instant) {
        let area = frame.area();
        let width = usize::from(area.width);
        let height = usize::from(area.height);
        let is_roomy = height >= ROOMY_HEIGHT && width >= ROOMY_WIDTH;
        let age = state.old_for(now);
        let mut lines = vec![self.title(state, age.is_some(), width)];
        match age {
            Some(age) => lines.extend(self.finding(&old_data(state, age), true, width)),
            None => {
                for (index, finding) in state.snapshot.findings.iter().enumerate() {
                    let has_advice = is_roomy && (index == 0 || height >= TALL_HEIGHT);
                    lines.extend(self.finding(finding, has_advice, width));
                }
            }
        }
        let first_of_data = lines.len();
        if is_roomy {
            lines.push(Line::default());
            lines.push(self.health(&state.snapshot.alerts.health, width));
            lines.push(self.chart("Writes per second", &state.rates, width));
            lines.push(self.chart("Largest lag", &state.lags, width));
        }
        // The last line is for the keys. The members get at least half of the other lines, if they need them.
        let room = height.saturating_sub(lines.len() + 1);
        let for_members = (state.snapshot.lag.members.len() + 3).min(room.div_ceil(2).max(4));
        let lists = self.lists(state, room.saturating_sub(for_members), width);
        lines.extend(self.members(state, room.saturating_sub(lists.len()), width));
        lines.extend(lists);
        if age.is_some() {
            let spans = lines[first_of_data..].iter_mut().flat_map(|line| &mut line.spans);
            spans.for_each(|span| span.style = self.style(Tone::Muted));
        }
        if lines.len() < height {
            lines.resize(height - 1, Line::default());
            lines.push(self.span(fit("q quits   ↑↓ scroll   ? means unknown", width), Tone::Muted).into());
        }
        frame.render_widget(Paragraph::new(lines), area);
    }

    fn title(&self, state: &State, is_old: bool, width: usize) -> Line<'static> {
        let own = state.snapshot.lag.members.iter().find(|member| member.is_self);
        let (status, tone) = if is_old { (" OLD DATA", Tone::Bad) } else { (" live", Tone::Good) };
        let title = format!("folkmoot top · {} · {}", own.map_or("new node", |own| &own.name), state.snapshot.api);
        Line::from(vec![bold(fit(&title, width.saturating_sub(status.len()))), self.span(status.to_owned(), tone)])
    }

    fn finding(&self, finding: &FleetFinding, has_advice: bool, width: usize) -> Lines {
        let style = self.style(finding.tone).add_modifier(Modifier::BOLD);
        let title = wrap(&finding.title, width).into_iter().map(|line| Line::styled(line, style));
        let advice = wrap(if has_advice { &finding.advice } else { "" }, width.saturating_sub(2));
        title.chain(advice.into_iter().map(|line| Line::raw(format!("  {line}")))).collect()
    }

    /// The score, and the parts that have lost points.
    fn health(&self, health: &HealthScore, width: usize) -> Line<'static> {
        let label = format!("{:<18}{:>6} of 100  ", "Health", health.score);
        let lowered = health.parts.iter().filter(|part| part.points < part.points_max);
        let parts: Vec<_> =
            lowered.map(|part| format!("{} {} of {}", part.name, part.points, part.points_max)).collect();
        let parts = fit(&parts.join(", "), width.saturating_sub(label.len()));
        Line::from(vec![Span::raw(label), self.span(parts, Tone::Warn)])
    }

    fn chart(&self, title: &str, samples: &VecDeque<u64>, width: usize) -> Line<'static> {
        let label = format!("{title:<18}{:>6}  ", samples.back().map_or("?".to_owned(), |last| compact(*last)));
        let (bars, peak) = sparkline(samples, width.saturating_sub(label.len() + "  peak 99999".len()));
        Line::from(vec![Span::raw(label), Span::raw(bars), self.span(format!("  peak {}", compact(peak)), Tone::Muted)])
    }

    /// The members in at most `room` lines. Members with a problem come first.
    fn members(&mut self, state: &State, room: usize, width: usize) -> Lines {
        let lag = &state.snapshot.lag;
        let mut members: Vec<_> = lag.members.iter().collect();
        members.sort_by_key(|&member| (state_of(member).1, member.name.len(), &member.name));
        let columns = Columns::of(lag, width);
        let mut lines = vec![Line::default(), columns.head()];
        if !columns.writers.is_empty() && room > 4 {
            let label = format!("{:1$}", "", columns.name + STATE_WIDTH + 2 * NUMBER_WIDTH + 2);
            lines.insert(1, self.span(label + "lacks writes from", Tone::Muted).into());
        }
        let room = room.saturating_sub(lines.len());
        let visible = if members.len() > room { room.saturating_sub(1).max(1) } else { room };
        self.first_row = self.first_row.min(members.len().saturating_sub(visible));
        lines.extend(members.iter().skip(self.first_row).take(visible).map(|it| self.row(it, state, &columns)));
        if members.len() > visible {
            let place = format!("{} to {} of {} members", self.first_row + 1, self.first_row + visible, members.len());
            lines.push(self.span(place, Tone::Muted).into());
        }
        lines
    }

    fn row(&self, member: &MemberLag, state: &State, columns: &Columns<'_>) -> Line<'static> {
        let (said, tone) = state_of(member);
        let number = |count: Option<u64>, width: usize| format!("{:>width$}", count.map_or("?".to_owned(), compact));
        let lacking = |count: Option<u64>, width| {
            let is_trouble = count.is_some_and(|count| count > 0) && tone != Tone::Good;
            self.span(number(count, width), if is_trouble { tone } else { Tone::Muted })
        };
        let mut spans = vec![
            Span::raw(fit(&columns.row_names[member.name.as_str()], columns.name - 1) + " "),
            self.span(fit(said, STATE_WIDTH), tone),
            lacking(member.missing, NUMBER_WIDTH),
        ];
        if columns.has_rate {
            spans.push(Span::raw(number(state.rate_of(member).filter(|_| tone != Tone::Bad), NUMBER_WIDTH)));
        }
        for &(index, writer, width) in &columns.writers {
            spans.push(match member.lacks.as_ref().and_then(|lacks| lacks.get(index)) {
                Some(0) | None if writer.node == member.node => self.span(format!("{:>width$}", "-"), Tone::Muted),
                // This node cannot see the new writes of an unreachable member.
                Some(0) if state_of(writer).1 == Tone::Bad => lacking(None, width),
                count => lacking(count.copied(), width),
            });
        }
        Line::from(spans)
    }

    /// The alerts and the conflicts, in at most `room` lines.
    fn lists(&self, state: &State, room: usize, width: usize) -> Lines {
        let conflicts = state.snapshot.conflicts.iter().map(|conflict| {
            let part = conflict.field.as_deref().or(conflict.rule.as_deref()).unwrap_or_default();
            (Tone::Warn, conflict.status.as_str(), format!("{} · {part}  {}", conflict.document, conflict.id))
        });
        let alerts = state.snapshot.firing().map(|alert| (tone_of(alert), alert.kind.as_str(), alert.text.clone()));
        let for_conflicts = if conflicts.len() > 0 { (conflicts.len() + 2).min(room / 2) } else { 0 };
        let mut lines =
            self.list("ALERTS", alerts.collect(), room.saturating_sub(for_conflicts).max(room.min(3)), width);
        lines.extend(self.list("CONFLICTS", conflicts.collect(), room - lines.len(), width));
        lines
    }

    /// Each item has a tone, a label and a text. An empty list takes no lines.
    fn list(&self, title: &str, items: Vec<(Tone, &str, String)>, room: usize, width: usize) -> Lines {
        let shown = items.len().min(room.saturating_sub(2));
        if shown == 0 {
            return Vec::new();
        }
        let part = if shown < items.len() { format!("  {shown} of {}", items.len()) } else { String::new() };
        let mut lines = vec![Line::default(), Line::from(vec![bold(title.to_owned()), self.span(part, Tone::Muted)])];
        let label_width = items.iter().map(|item| word(item.1).len() + 2).max().unwrap_or(0).min(width / 2);
        lines.extend(items.into_iter().take(shown).map(|(tone, label, text)| {
            Line::from(vec![self.span(fit(label, label_width), tone), Span::raw(fit(&text, width - label_width))])
        }));
        lines
    }

    fn span(&self, text: String, tone: Tone) -> Span<'static> {
        Span::styled(text, self.style(tone))
    }

    fn style(&self, tone: Tone) -> Style {
        match tone {
            Tone::Muted => Style::new().add_modifier(Modifier::DIM),
            Tone::Bad | Tone::Warn if !self.has_colour => Style::new().add_modifier(Modifier::BOLD),
            Tone::Good if !self.has_colour => Style::new(),
            Tone::Bad => Style::new().fg(Color::Red),
            Tone::Warn => Style::new().fg(Color::Yellow),
            Tone::Good => Style::new().fg(Color::Green),
        }
    }
}

/// The columns of the members that fit into the terminal.
struct Columns<'l> {
    name: usize,
    /// The shortened names of the members, for the rows and for the head of the matrix.
    row_names: BTreeMap<&'l str, String>,
    head_names: BTreeMap<&'l str, String>,
    has_rate: bool,
    /// For each column of the matrix: its index in `lacks`, its member, and its width.
    writers: Vec<(usize, &'l MemberLag, usize)>,
}

impl<'l> Columns<'l> {
    fn of(lag: &'l Lag, width: usize) -> Self {
        let name_width = |member: &MemberLag| Span::raw(word(&member.name)).width();
        let longest = lag.members.iter().map(name_width).max().unwrap_or(0).clamp("MEMBER".len(), NAME_WIDTH_MAX);
        let name = (longest + 2).min(width.saturating_sub(STATE_WIDTH + NUMBER_WIDTH)).max(4);
        let mut used = name + STATE_WIDTH + 2 * NUMBER_WIDTH;
        let has_rate = used <= width;
        // The node lists the most important writers first.
        let writers = lag.writers.iter().enumerate().filter_map(|(index, member)| {
            let member = lag.members.get(*member)?;
            let own_width = name_width(member).clamp("99999".len(), WRITER_WIDTH_MAX) + 2;
            used += own_width;
            (used <= width).then_some((index, member, own_width))
        });
        let mut writers: Vec<_> = writers.collect();
        writers.sort_by_key(|&(_, member, _)| (member.name.len(), &member.name));
        let names = Vec::from_iter(lag.members.iter().map(|member| member.name.as_str()));
        let [row_names, head_names] = [name - 1, WRITER_WIDTH_MAX].map(|width| short_names(&names, width));
        Self { name, row_names, head_names, has_rate, writers }
    }

    fn head(&self) -> Line<'static> {
        let mut text = format!("{}{}{:>NUMBER_WIDTH$}", fit("MEMBER", self.name), fit("STATE", STATE_WIDTH), "MISSING");
        if self.has_rate {
            text += &format!("{:>NUMBER_WIDTH$}", "WRITES/S");
        }
        for &(_, writer, width) in &self.writers {
            text += &format!("  {}", fit_right(&self.head_names[writer.name.as_str()], width - 2));
        }
        bold(text).into()
    }
}

fn fit_right(text: &str, width: usize) -> String {
    let padded = fit(text, width);
    let text = padded.trim_end();
    " ".repeat(padded.len() - text.len()) + text
}

fn old_data(state: &State, age: Duration) -> FleetFinding {
    let title = format!("This data is {} s old. The state of the fleet is unknown", age.as_secs());
    let cause = state.failure.as_deref().unwrap_or("the node is slow, or does not answer");
    FleetFinding { tone: Tone::Bad, title, advice: format!("Cause: {cause}. This command keeps trying.") }
}

fn bold(text: String) -> Span<'static> {
    Span::styled(text, Style::new().add_modifier(Modifier::BOLD))
}
