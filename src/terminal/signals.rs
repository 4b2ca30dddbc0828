//! Signals from a terminal or a service manager.

use std::future::poll_fn;
use std::task::Poll;

use folkmoot_system::signals::{POWER, has_terminal, ignored};
use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::Error;

/// The usual exit code after Ctrl-C.
pub const INTERRUPTED: i32 = 130;

/// The action that a signal asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignalAction {
    /// SIGTERM and SIGPWR: shut down cleanly.
    Stop,
    /// Ctrl-C and Ctrl-\: shut down cleanly. A second such signal ends the process at once.
    Interrupt,
    /// The terminal of this process was closed: shut down cleanly.
    Hangup,
    /// SIGHUP from a person or a service manager: reload the settings.
    Reload,
    /// SIGUSR1 and SIGUSR2: ignored, so that they do not kill the process.
    Nothing,
}

const KINDS: [(Number, SignalAction); 6] = [
    (Number::TERM, SignalAction::Stop),
    (Number::INT, SignalAction::Interrupt),
    (Number::QUIT, SignalAction::Interrupt),
    (Number::HUP, SignalAction::Reload),
    (Number::USR1, SignalAction::Nothing),
    (Number::USR2, SignalAction::Nothing),
];

/// Catches signals, and keeps them until they are read. Create only one listener per process.
#[derive(Debug)]
pub struct Signals {
    signals: Vec<(Signal, SignalAction)>,
    had_terminal: bool,
    /// The process was started by `nohup`, so it must keep running after its terminal is closed.
    nohup: bool,
}

impl Signals {
    pub fn listen() -> Result<Self, Error> {
        // `nohup` makes the process ignore SIGHUP. Check this first, because installing a handler replaces that
        // setting.
        let nohup = !ignored(&[Number::HUP]).is_empty();
        let power = POWER.map(|number| (number, SignalAction::Stop));
        let signals = KINDS.into_iter().chain(power).map(listen).collect::<Result<_, Error>>()?;
        Ok(Self { signals, had_terminal: has_terminal(), nohup })
    }

    /// Waits for the next signal, and returns the action that it asks for.
    pub async fn next(&mut self) -> SignalAction {
        match next_of(&mut self.signals).await {
            SignalAction::Reload if self.had_terminal && !self.nohup && !has_terminal() => SignalAction::Hangup,
            action => action,
        }
    }

    /// Waits for a signal that ends the command. Use this in commands that have no settings to reload. SIGHUP also ends
    /// such a command, unless it runs under `nohup`.
    pub async fn end(&mut self) {
        loop {
            match self.next().await {
                SignalAction::Nothing => {}
                SignalAction::Reload if self.nohup => {}
                _ => return,
            }
        }
    }

    /// Waits for another Ctrl-C, from a user who does not want to wait for a clean shutdown.
    pub async fn second_interrupt(&mut self) {
        while self.next().await != SignalAction::Interrupt {}
    }
}

/// Catches the signals that a command passes on to its child. It leaves out each signal that the process ignores, so
/// that the child ignores it too, as under `nohup`.
#[derive(Debug)]
pub struct Relay(Vec<(Signal, Number)>);

impl Relay {
    pub fn listen() -> Result<Self, Error> {
        let numbers = [Number::TERM, Number::INT, Number::QUIT, Number::HUP, Number::USR1, Number::USR2];
        let ignored = ignored(&numbers);
        let caught = numbers.into_iter().filter(|number| !ignored.contains(number));
        caught.map(|number| listen((number, number))).collect::<Result<_, _>>().map(Self)
    }

    pub async fn next(&mut self) -> Number {
        next_of(&mut self.0).await
    }

    /// Waits for any signal but SIGUSR1 and SIGUSR2.
    pub async fn end(&mut self) -> Number {
        loop {
            match self.next().await {
                Number::USR1 | Number::USR2 => {}
                number => return number,
            }
        }
    }
}

/// Catches SIGUSR1, which reloads the supervisor of a VM.
pub fn listen_for_reload() -> Result<Signal, Error> {
    listen((Number::USR1, ())).map(|(signal, ())| signal)
}

/// The first process of a container ignores every signal for which it has no handler. So Ctrl-C and
/// `docker stop` would not end a command. Call this only for a command that does not listen for signals itself.
pub fn end_at_signal_in_container() -> Result<(), Error> {
    if std::process::id() == 1 {
        let mut signals = Signals::listen()?;
        tokio::spawn(async move {
            signals.end().await;
            std::process::exit(INTERRUPTED)
        });
    }
    Ok(())
}

/// The error of a command that was stopped while it ran nodes.
pub fn stopped() -> Error {
    Error::Failed(String::from("stopped before the end"))
}

fn listen<T>((number, meaning): (Number, T)) -> Result<(Signal, T), Error> {
    let listening = signal(SignalKind::from_raw(number.as_raw())).map(|signal| (signal, meaning));
    listening.map_err(|error| Error::Failed(format!("cannot listen for signals: {error}")))
}

async fn next_of<T: Copy>(signals: &mut [(Signal, T)]) -> T {
    poll_fn(|context| {
        let came =
            signals.iter_mut().find_map(|(signal, meaning)| signal.poll_recv(context).is_ready().then_some(*meaning));
        came.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}
