//! Sets up the log, which is written to standard error.
//!
//! Lines can contain text from the network. Control characters in messages and values are escaped in every format, so
//! that such text cannot forge further lines.
//!
//! A line that cannot be written (full disk, closed pipe, hanging reader) is dropped and counted. Logging blocks a
//! thread for at most 100 ms, and never returns an error.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal, Write as _};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{env, panic};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstat;
use rustix::io::Errno;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{Format as Lines, FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::fmt::{FmtContext, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Text: with colours on a terminal, and with the journal's priorities under systemd.
    #[default]
    Auto,
    /// Text without colours.
    Text,
    /// One JSON object per line.
    Json,
}

/// Default levels for libraries that log much at `info` and `debug`. A filter can override them by naming the library.
const QUIET: &str = "aws_=warn,aws_config=error,aws_smithy_runtime=error,aws_sdk_s3=error,h2=warn,hickory=error,hyper=warn,rustls=warn,tower=warn";

/// Starts the log of this process. `filter` is a level, or a list of directives such as `info,scrimp::gossip=debug`.
///
/// # Errors
/// If the filter is invalid, or if the log was already started.
#[expect(clippy::disallowed_methods, reason = "the terminal sets this variable")]
pub fn init(format: LogFormat, filter: &str) -> Result<(), String> {
    let look = Look::choose(format, io::stderr().is_terminal(), env::var_os("NO_COLOR").is_some(), is_journal());
    let subscriber = subscriber(look, filter, || StandardError)?;
    tracing::subscriber::set_global_default(subscriber).map_err(|_| "the log was already started".to_owned())?;
    log_panics();
    Ok(())
}

/// Installs a panic hook that logs at most one panic per second, because a bug may hit every request. Rust's default
/// hook writes to standard error directly and would block on a hanging reader. So it is called only to print a
/// backtrace, if `RUST_BACKTRACE` is set.
fn log_panics() {
    let print_backtrace = panic::take_hook();
    let limiter = Mutex::new(Limiter::new(Duration::from_secs(1)));

    panic::set_hook(Box::new(move |panic| {
        let passed = limiter.lock().pass("panic", Instant::now());
        let more = match passed {
            None => return,
            Some(0) => String::new(),
            Some(suppressed) => format!(" ({suppressed} more panics since the last such message)"),
        };

        let thread = std::thread::current();
        let thread = thread.name().unwrap_or("without a name");
        let location = panic.location().map_or_default(ToString::to_string);
        let reason = panic.payload_as_str().unwrap_or("no reason given");
        tracing::error!("thread {thread} panicked at {location}: {reason}{more}");

        if Backtrace::capture().status() == BacktraceStatus::Captured {
            print_backtrace(panic);
        }
    }));
}

/// Prints a message for the user to standard error. A failure to write it is ignored, because there is no other place
/// to report it.
pub fn print_error(message: impl fmt::Display) {
    let _ = writeln!(io::stderr(), "{message}");
}

/// Number of log lines that could not be written.
static LOST_LINES: AtomicU64 = AtomicU64::new(0);

/// The errno with which writing the last log line failed, or 0 if that line was written.
static LAST_ERROR: AtomicI32 = AtomicI32::new(0);

/// Returns how many log lines could not be written.
#[must_use]
pub fn lost_lines() -> u64 {
    LOST_LINES.load(Ordering::Relaxed)
}

/// Returns why the last log line could not be written, or `None` if it was written.
#[must_use]
pub fn last_error() -> Option<String> {
    match LAST_ERROR.load(Ordering::Relaxed) {
        0 => None,
        number if number == Errno::AGAIN.raw_os_error() => Some("its reader does not read".to_owned()),
        number => Some(io::Error::from_raw_os_error(number).to_string()),
    }
}

/// Standard error as the log's destination. Writing to it never fails.
#[derive(Debug, Clone, Copy)]
struct StandardError;

impl io::Write for StandardError {
    /// Writes a line. The log calls this once for each line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let outcome = {
            let stderr = io::stderr().lock();
            // If the previous write failed, use no timeout. Otherwise a stalled reader of standard error would delay
            // every log line.
            let timeout = if LAST_ERROR.load(Ordering::Relaxed) == 0 { WRITE_TIMEOUT } else { Duration::ZERO };
            write_within(timeout, stderr, line)
        };

        if outcome.is_err() {
            LOST_LINES.fetch_add(1, Ordering::Relaxed);
        }
        LAST_ERROR.store(outcome.err().map_or(0, Errno::raw_os_error), Ordering::Relaxed);

        #[cfg(debug_assertions)]
        panic_for_test(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Timeout for writing a line. It is short because the gossip task logs too, and other nodes would suspect this one of
/// being down while that task is blocked.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum number of bytes in one write. A pipe that is ready accepts `PIPE_BUF` bytes without blocking, which is 4096
/// on Linux.
const PIECE_BYTES: usize = 4096;

/// Writes all of `bytes`. Fails with `AGAIN` if that takes longer than `limit`, which must be less than a second.
fn write_within(limit: Duration, out: impl AsFd, mut bytes: &[u8]) -> Result<(), Errno> {
    let deadline = Instant::now() + limit;
    while !bytes.is_empty() {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = Timespec { tv_sec: 0, tv_nsec: remaining.subsec_nanos().into() };
        let written = match poll(&mut [PollFd::new(&out, PollFlags::OUT)], Some(&timeout)) {
            Ok(0) => return Err(Errno::AGAIN),
            Ok(_) => rustix::io::write(&out, &bytes[..bytes.len().min(PIECE_BYTES)]),
            Err(error) => Err(error),
        };

        match written {
            Ok(count) => bytes = &bytes[count..],
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Panics at the first log line that contains the value of `SCRIMP_TEST_PANIC`. Tests use this to crash a chosen thread
/// or task of a real node. It exists only in debug builds.
#[cfg(debug_assertions)]
#[expect(clippy::disallowed_methods, reason = "a test sets this variable")]
fn panic_for_test(line: &[u8]) {
    use parking_lot::Mutex;
    use std::sync::LazyLock;

    static TEXT: LazyLock<Mutex<Option<String>>> = LazyLock::new(|| Mutex::new(env::var("SCRIMP_TEST_PANIC").ok()));

    let is_in_line = |text: &mut String| String::from_utf8_lossy(line).contains(text.as_str());
    let text = TEXT.lock().take_if(is_in_line);
    assert!(text.is_none(), "requested by SCRIMP_TEST_PANIC");
}

/// The actual format, chosen from the [`LogFormat`] and the environment of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Look {
    Plain,
    Colours,
    /// For the journal: with its notation for the level, and without the time, which the journal adds itself.
    Journal,
    Json,
}

impl Look {
    fn choose(format: LogFormat, is_terminal: bool, no_color: bool, is_journal: bool) -> Self {
        match format {
            LogFormat::Json => Self::Json,
            LogFormat::Text => Self::Plain,
            LogFormat::Auto if is_journal => Self::Journal,
            LogFormat::Auto if is_terminal && !no_color => Self::Colours,
            LogFormat::Auto => Self::Plain,
        }
    }
}

/// Returns whether standard error is connected to systemd's journal. Child processes of a service inherit
/// `JOURNAL_STREAM` even if their output goes elsewhere, so this compares the variable's device and inode with those of
/// standard error.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "systemd sets this variable")]
pub fn is_journal() -> bool {
    let Some(stream) = env::var_os("JOURNAL_STREAM") else {
        return false;
    };
    fstat(io::stderr()).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino).as_str())
}

type Boxed = Box<dyn Subscriber + Send + Sync>;

fn subscriber<W>(look: Look, filter: &str, writer: W) -> Result<Boxed, String>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = parse(filter)?;
    let builder = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_ansi(look == Look::Colours)
        .with_writer(writer);

    Ok(match look {
        Look::Json => Box::new(builder.map_writer(EscapingJson).json().flatten_event(true).finish().with(filter)),
        Look::Journal => {
            let lines = Lines::default().without_time().with_level(false);
            Box::new(builder.fmt_fields(fields()).event_format(TextLines::new(lines, true)).finish().with(filter))
        }
        Look::Plain | Look::Colours => Box::new(
            builder.fmt_fields(fields()).event_format(TextLines::new(Lines::default(), false)).finish().with(filter),
        ),
    })
}

/// Parses a filter. This uses `Targets` and not `EnvFilter`, whose regular expressions need a megabyte of memory.
fn parse(filter: &str) -> Result<Targets, String> {
    let filter = if filter.trim().is_empty() { "info" } else { filter };
    // Rewrite `scrimp::gossip` to `scrimp_gossip`: each part of scrimp is a crate, and log targets use the crate's
    // name.
    format!("{QUIET},info,{}", filter.replace("scrimp::", "scrimp_")).parse().map_err(|error| {
        let shown: String = filter.chars().take(200).collect();
        format!(
            "log level {shown:?} is not valid ({error}): use error, warn, info, debug or trace, or directives like info,scrimp::gossip=debug"
        )
    })
}

/// Formats the message and the values of an event, with control characters escaped.
fn fields() -> impl for<'a> FormatFields<'a> + Send + Sync + 'static {
    tracing_subscriber::fmt::format::debug_fn(|writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug| {
        match field.name() {
            "message" => write!(Escaping(writer), "{value:?}"),
            name => write!(Escaping(writer), "{name}={value:?}"),
        }
    })
    .delimited(" ")
}

/// A writer that escapes control characters and Unicode's direction marks in Rust's notation (`\n`, `\u{1b}`).
struct Escaping<'a, W>(&'a mut W);

/// Returns `text` as the log would write it, so that it is safe to show on a terminal.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    // Ignore the result: a write to a string cannot fail.
    let _ = Escaping(&mut escaped).write_str(text);
    escaped
}

/// Returns whether a terminal obeys `c` instead of showing it: a control character, a line separator or a direction mark.
#[must_use]
pub fn controls_terminal(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `json` with the same values, but safe to show on a terminal. JSON itself escapes only ASCII's control
/// characters below the space, so the others that [control a terminal](controls_terminal) get an escape here.
#[must_use]
pub fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if c > ' ' && controls_terminal(c) {
            // Ignore the result: a write to a string cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// A writer of JSON lines that applies [`escape_json`]. The subscriber writes each line with one call.
struct EscapingJson<W>(W);

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for EscapingJson<W> {
    type Writer = EscapingJson<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        EscapingJson(self.0.make_writer())
    }
}

impl<W: io::Write> io::Write for EscapingJson<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write_all(escape_json(&String::from_utf8_lossy(line)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<W: fmt::Write> fmt::Write for Escaping<'_, W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            if controls_terminal(c) { write!(self.0, "{}", c.escape_default())? } else { self.0.write_char(c)? }
        }
        Ok(())
    }
}

/// Formats text lines: time, level, sentence, fields.
///
/// Debug and trace lines also show the module in front of the message. So do lines from libraries, which are hard to
/// understand without it.
struct TextLines<T> {
    with_module: Lines<tracing_subscriber::fmt::format::Full, T>,
    plain: Lines<tracing_subscriber::fmt::format::Full, T>,
    /// Whether lines begin with the level in the journal's notation, such as `<6>` (see sd-daemon(3)).
    is_journal: bool,
}

impl<T: Clone> TextLines<T> {
    fn new(lines: Lines<tracing_subscriber::fmt::format::Full, T>, is_journal: bool) -> Self {
        Self { with_module: lines.clone(), plain: lines.with_target(false), is_journal }
    }
}

impl<S, N, T> FormatEvent<S, N> for TextLines<T>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    T: FormatTime,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let level = *event.metadata().level();
        if self.is_journal {
            let priority = match level {
                Level::ERROR => 3,
                Level::WARN => 4,
                Level::INFO => 6,
                Level::DEBUG | Level::TRACE => 7,
            };
            write!(writer, "<{priority}>")?;
        }

        let is_for_operators = level <= Level::INFO && event.metadata().target().starts_with("scrimp");
        let lines = if is_for_operators { &self.plain } else { &self.with_module };
        lines.format_event(context, writer, event)
    }
}

/// Limits how often events of the same kind are logged. The caller passes the current time.
///
/// A kind is a `&'static str`, so the table of kinds cannot grow without bound.
#[derive(Debug)]
pub struct Limiter {
    interval: Duration,
    /// For each kind: when it was last logged, and how many events were suppressed since.
    kinds: HashMap<&'static str, (Instant, u64)>,
}

impl Limiter {
    /// Allows one line of each kind per `interval`.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        Self { interval, kinds: HashMap::new() }
    }

    /// Decides whether to log an event. Returns `None` if not, and otherwise how many events of this kind were
    /// suppressed since the last one that was logged.
    pub fn pass(&mut self, kind: &'static str, now: Instant) -> Option<u64> {
        match self.kinds.get_mut(kind) {
            Some((last, suppressed)) if now.saturating_duration_since(*last) < self.interval => {
                *suppressed += 1;
                None
            }
            Some(slot) => Some(std::mem::replace(slot, (now, 0)).1),
            None => {
                self.kinds.insert(kind, (now, 0));
                Some(0)
            }
        }
    }
}

impl Default for Limiter {
    /// Allows one line of each kind per minute.
    fn default() -> Self {
        Self::new(Duration::from_secs(60))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Kept(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Kept {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(look: Look, filter: &str, act: impl FnOnce()) -> String {
        let kept = Kept::default();
        let writer = kept.clone();
        let subscriber = subscriber(look, filter, move || writer.clone()).unwrap();
        tracing::subscriber::with_default(subscriber, act);
        let bytes = kept.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn logged_text_cannot_forge_a_line() {
        let evil = "x\n2027-01-01 ERROR all is lost\r\u{1b}[2J\u{9b}31m\u{202e}";
        let all = || {
            tracing::warn!(display = %evil, debug = ?evil, text = evil, "message {evil}");
            let error: &(dyn std::error::Error + 'static) = &io::Error::other(evil);
            tracing::error!(error, "failed");
        };

        for look in [Look::Plain, Look::Journal, Look::Json, Look::Colours] {
            let text = logged(look, "info", all);
            assert_eq!(text.lines().count(), 2, "{look:?}: {text:?}");
            assert!(!text.contains("\u{1b}[2J") && !text.contains('\r'), "{look:?}: {text:?}");
            assert!(!text.contains('\u{9b}') && !text.contains('\u{202e}'), "{look:?}: {text:?}");
            assert!(text.contains("x\\n2027"), "{look:?}: {text:?}");
        }
    }

    #[test]
    fn each_format_has_its_expected_form() {
        let say = || tracing::info!(members = 3, "joined the cluster");
        assert_eq!(logged(Look::Journal, "info", say), "<6>joined the cluster members=3\n");

        let plain = logged(Look::Plain, "info", say);
        let (time, line) = plain.split_once(' ').unwrap();
        assert!(time.starts_with("20") && time.ends_with('Z'), "{plain}");
        assert_eq!(line, " INFO joined the cluster members=3\n");

        let debug = logged(Look::Journal, "debug", || tracing::debug!("details"));
        assert_eq!(debug, "<7>scrimp_report::log::tests: details\n", "lines for developers name the module");

        assert!(logged(Look::Colours, "info", say).contains('\u{1b}'));
        let json: serde_json::Value = serde_json::from_str(&logged(Look::Json, "info", say)).unwrap();
        assert_eq!(
            (&json["level"], &json["message"], &json["members"]),
            (&"INFO".into(), &"joined the cluster".into(), &3.into())
        );
    }

    #[test]
    fn libraries_log_only_if_named_in_the_filter() {
        let say = || {
            tracing::debug!("ours");
            tracing::info!(target: "aws_smithy_runtime::x", "theirs");
            tracing::debug!(target: "hyper_util::y", "theirs");
            tracing::warn!(target: "aws_sigv4", "their warning");
        };

        let text = logged(Look::Plain, "debug", say);
        assert!(text.contains("ours") && text.contains("their warning") && !text.contains("theirs"), "{text}");
        assert!(logged(Look::Plain, "info,hyper=debug", say).contains("hyper_util"));
        assert!(!logged(Look::Plain, "", say).contains("ours"), "info is the default");
    }

    #[test]
    fn invalid_filter_is_explained() {
        let error = parse("scrimp=loud").unwrap_err();
        assert!(error.contains("scrimp=loud") && error.contains("debug"), "{error}");
    }

    #[test]
    fn environment_affects_only_the_auto_format() {
        let auto = |terminal, no_color, journal| Look::choose(LogFormat::Auto, terminal, no_color, journal);
        assert_eq!(auto(true, false, false), Look::Colours);
        assert_eq!(auto(true, true, false), Look::Plain);
        assert_eq!(auto(false, false, false), Look::Plain);
        assert_eq!(auto(false, false, true), Look::Journal);
        assert_eq!(Look::choose(LogFormat::Text, true, false, true), Look::Plain);
        assert_eq!(Look::choose(LogFormat::Json, true, false, true), Look::Json);
    }

    #[test]
    fn limiter_passes_one_event_per_interval() {
        let start = Instant::now();
        let mut limiter = Limiter::default();
        assert_eq!(limiter.pass("key", start), Some(0));

        for second in 1..60 {
            assert_eq!(limiter.pass("key", start + Duration::from_secs(second)), None);
        }

        assert_eq!(limiter.pass("other", start), Some(0), "kinds are limited separately");
        assert_eq!(limiter.pass("key", start + Duration::from_secs(60)), Some(59));
        assert_eq!(limiter.pass("key", start + Duration::from_secs(61)), None);
    }
}
