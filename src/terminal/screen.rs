//! The whole terminal, for a command that draws on it. The terminal is restored when the command ends or panics.

use std::io::{self, IsTerminal};
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicBool, Ordering};

use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::event::{self, Event};
use ratatui::crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use ratatui::crossterm::{cursor, execute};
use ratatui::{DefaultTerminal, Frame, Terminal};
use rustix::process::{Signal, kill_current_process_group};
use tokio::sync::mpsc;

use crate::exit::Error;
use crate::local::variable;

/// The reader of the keys waits while this many are unread. A held key repeats about 30 times per second.
const EVENTS_MAX: usize = 32;

/// True while the terminal is in raw mode and shows the alternate screen.
static IS_TAKEN: AtomicBool = AtomicBool::new(false);

/// Create only one per process. Listen for signals first: an uncaught signal would leave the terminal in raw mode.
#[derive(Debug)]
pub struct Screen {
    /// Its `drop` would print to stderr, and so panic if the terminal was closed.
    terminal: ManuallyDrop<DefaultTerminal>,
    events: mpsc::Receiver<Event>,
}

impl Screen {
    /// True if stdin and stdout are a terminal that can move its cursor.
    pub fn is_available() -> bool {
        io::stdin().is_terminal() && io::stdout().is_terminal() && variable("TERM").as_deref() != Some("dumb")
    }

    /// False if the user has set `NO_COLOR`.
    pub fn has_colour() -> bool {
        variable("NO_COLOR").is_none()
    }

    pub fn open() -> Result<Self, Error> {
        let terminal = ManuallyDrop::new(Terminal::new(CrosstermBackend::new(io::stdout()))?);
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let screen = Self { terminal, events };
        // The message of a panic must appear on the normal screen.
        let print_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            print_panic(panic);
        }));
        take()?;
        // Nothing can interrupt this read. So it has its own thread, which ends with the process.
        std::thread::Builder::new()
            .name("keys".to_owned())
            .spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {})?;
        Ok(screen)
    }

    pub fn draw(&mut self, draw: impl FnOnce(&mut Frame<'_>)) -> Result<(), Error> {
        self.terminal.draw(draw)?;
        Ok(())
    }

    /// The next key, or a new size. Returns `None` if the terminal has no more input.
    pub async fn event(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Does what Ctrl-Z does outside of raw mode. Returns when the shell continues the process.
    pub fn suspend(&mut self) -> Result<(), Error> {
        restore();
        kill_current_process_group(Signal::TSTP).map_err(io::Error::from)?;
        take()?;
        // The screen is empty now. So the next frame must not be compared with the last one.
        self.terminal.swap_buffers();
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

fn take() -> io::Result<()> {
    terminal::enable_raw_mode()?;
    IS_TAKEN.store(true, Ordering::Relaxed);
    execute!(io::stdout(), EnterAlternateScreen, Clear(ClearType::All))
}

/// Ignores errors, because the terminal may be closed.
fn restore() {
    if IS_TAKEN.swap(false, Ordering::Relaxed) {
        let _ = execute!(io::stdout(), LeaveAlternateScreen, cursor::Show);
        let _ = terminal::disable_raw_mode();
    }
}
