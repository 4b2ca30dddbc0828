//! The options of `folkmoot top`, and its loop over answers, keys and signals.

use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_client::Client;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::screen::Screen;
use folkmoot_terminal::signals::Signals;
use futures::{Stream, StreamExt};
use ratatui::crossterm::event::{Event, KeyCode, KeyModifiers};
use tokio::time::MissedTickBehavior;

use super::state::{Snapshot, State};
use super::view::View;

const REFRESH: Duration = Duration::from_secs(1);
/// The pause after a reading is at least this many times as long as the reading. So a slow node gets fewer requests.
const PAUSE_FACTOR: u32 = 2;
/// A node counts as silent if one reading takes longer than this.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The rows that Page Up and Page Down move.
const PAGE_ROWS: usize = 10;

const NO_TERMINAL: &str = "`folkmoot top` needs a terminal. Over SSH, use `ssh -t`. In a script, use `folkmoot top \
                           --json` or `folkmoot status`";

/// Watch the fleet in the terminal.
///
/// Shows which members are unreachable, and which writes each member lacks. It also shows alerts, conflicts and the
/// rate of writes. This is the view of one node, and it refreshes each second. If the node stops answering, the screen
/// says that its data is old, and the command keeps trying. A token must not be limited to collections.
///
/// The arrow keys scroll through the members, and q quits. NO_COLOR=1 turns the colours off. With --json, the command
/// prints the data once, and needs no terminal.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot top
  folkmoot top --api http://127.0.0.1:7200
  folkmoot top --json | jq .findings")]
pub struct TopArgs {
    #[command(flatten)]
    api: ApiArg,
}

pub async fn top(args: TopArgs, output: Output) -> Result<(), Error> {
    if !output.json && !Screen::is_available() {
        return Err(Error::Usage(NO_TERMINAL.to_owned()));
    }
    let client = args.api.client()?;
    let mut signals = Signals::listen()?;
    // An error of the first reading ends the command. It is usually a wrong address or token.
    let first = tokio::select! {
        first = read(&client) => first?,
        () = signals.end() => return Err(Error::Failed("stopped before the node answered".to_owned())),
    };
    if output.json {
        return output.compact(&first);
    }
    let mut state = State::new(first, Instant::now());
    let mut view = View::new(Screen::has_colour());
    // A warning on stderr would damage the screen.
    let client = client.on_warning(|_| ());
    let mut readings = std::pin::pin!(readings(&client));
    let mut redraw = tokio::time::interval(REFRESH);
    // Otherwise the screen is drawn once for each second that the command was suspended.
    redraw.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut screen = Screen::open()?;
    loop {
        screen.draw(|frame| view.draw(frame, &state, Instant::now()))?;
        tokio::select! {
            () = signals.end() => return Ok(()),
            _ = redraw.tick() => {}
            Some(reading) = readings.next() => state.update(reading.map_err(|error| error.cause()), Instant::now()),
            event = screen.event() => {
                let Some(event) = event else { return Ok(()) };
                let Event::Key(key) = event else { continue };
                match (key.code, key.modifiers.contains(KeyModifiers::CONTROL)) {
                    // Crossterm reports Ctrl-\ as Ctrl-4.
                    (KeyCode::Char('q') | KeyCode::Esc, _) | (KeyCode::Char('c' | 'd' | '4'), true) => return Ok(()),
                    (KeyCode::Char('z'), true) => screen.suspend()?,
                    (code, _) => view.first_row = scrolled(view.first_row, code),
                }
            }
        }
    }
}

/// The view limits the row to the number of members.
fn scrolled(row: usize, key: KeyCode) -> usize {
    match key {
        KeyCode::Down | KeyCode::Char('j') => row.saturating_add(1),
        KeyCode::Up | KeyCode::Char('k') => row.saturating_sub(1),
        KeyCode::PageDown => row.saturating_add(PAGE_ROWS),
        KeyCode::PageUp => row.saturating_sub(PAGE_ROWS),
        KeyCode::Home => 0,
        KeyCode::End => usize::MAX,
        _ => row,
    }
}

fn readings(client: &Client) -> impl Stream<Item = Result<Snapshot, folkmoot_client::Error>> {
    async_stream::stream! {
        let mut pause = REFRESH;
        loop {
            tokio::time::sleep(pause).await;
            let began = Instant::now();
            let reading = read(client).await;
            pause = if reading.is_ok() { REFRESH.max(began.elapsed() * PAUSE_FACTOR) } else { REFRESH };
            yield reading;
        }
    }
}

async fn read(client: &Client) -> Result<Snapshot, folkmoot_client::Error> {
    tokio::time::timeout(ANSWER_TIMEOUT, Snapshot::read(client)).await.unwrap_or_else(|_| {
        let cause = format!("it was silent for {} s", ANSWER_TIMEOUT.as_secs());
        Err(folkmoot_client::Error::NoAnswer { api: client.api().to_owned(), cause, is_write: false })
    })
}
