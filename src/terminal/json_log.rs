//! The log as JSON lines.
//!
//! A collector of logs expects every line to be JSON. So the format holds for the whole process: also for the messages
//! of [`Output`](crate::output::Output), for the final error, and for panics.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;

use folkmoot_contract::redact;
use serde::Serialize;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::escape;

static IS_ON: OnceLock<bool> = OnceLock::new();

/// Chooses between JSON and text for all that this process writes to stderr. Only the first call counts.
pub fn choose_json(is_on: bool) {
    if IS_ON.set(is_on).is_ok() && is_on {
        std::panic::set_hook(Box::new(report_panic));
    }
}

pub(crate) fn is_on() -> bool {
    IS_ON.get() == Some(&true)
}

/// One line of the log. It has no secrets.
#[derive(Debug, Serialize)]
pub(crate) struct Record {
    timestamp: String,
    level: &'static str,
    target: &'static str,
    message: String,
    #[serde(skip_serializing_if = "Map::is_empty")]
    fields: Map<String, Value>,
}

impl Record {
    pub fn new(level: Level, message: &str) -> Self {
        let mut timestamp = String::new();
        // Writing to a String cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
        let message = redact(message).into_owned();
        Self { timestamp, level: level.as_str(), target: "folkmoot", message, fields: Map::new() }
    }

    pub fn of(event: &Event<'_>) -> Self {
        let mut record = Self { target: event.metadata().target(), ..Self::new(*event.metadata().level(), "") };
        event.record(&mut record);
        record
    }

    /// Ends with a newline, and has no character that controls a terminal.
    pub fn line(&self) -> String {
        escape(&serde_json::to_string(self).unwrap_or_default(), &[]).into_owned() + "\n"
    }

    /// Ignores errors: the reader of stderr may have closed the pipe.
    pub fn print(&self) {
        let _ = io::stderr().write_all(self.line().as_bytes());
    }
}

impl Visit for Record {
    fn record_str(&mut self, field: &Field, value: &str) {
        match (field.name(), redact(value).into_owned()) {
            ("message", text) => self.message = text,
            (name, text) => _ = self.fields.insert(name.to_owned(), text.into()),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.insert(field.name().to_owned(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.insert(field.name().to_owned(), value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.fields.insert(field.name().to_owned(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.insert(field.name().to_owned(), value.into());
    }
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let mut record = Record::new(Level::ERROR, &format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>")));
    if backtrace.status() == BacktraceStatus::Captured {
        record.fields.insert("backtrace".to_owned(), backtrace.to_string().into());
    }
    record.print();
}
