//! `scrimp top`: a live view of applications, requests and response times, updated every 2 s.

use std::io::{self, IsTerminal as _, stdin, stdout};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use crossterm::style::Print;
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute, queue};
use rustix::process::{Signal, kill_current_process_group};
use scrimp_admin::view::{AppView, BackendView, OverviewView};
use scrimp_config::args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::interval;

use super::ask::client;
use super::{ExitReason, colour, print_json, print_table};
use crate::client::Client;
use crate::explain::explain_url;
use crate::table;
use crate::table::Choice;

/// The key help in the last line of the screen.
const KEYS: &str = "q quit  / filter  Enter explain  d drain";

/// Interval at which `scrimp top` refreshes its view.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

const CANNOT_WRITE: &str = "cannot write to the terminal";

/// A key press that `scrimp top` reacts to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Key {
    Character(char),
    Backspace,
    Enter,
    Escape,
    Move(isize),
    /// Ctrl-Z.
    Suspend,
    /// Ctrl-C, Ctrl-D, or the end of the input.
    ExitReason,
}

impl Key {
    /// Returns the meaning of a key press, or `None` if it has none.
    fn from_event(event: KeyEvent) -> Option<Self> {
        let has_control = event.modifiers.contains(KeyModifiers::CONTROL);
        Some(match event.code {
            // In raw mode the terminal sends Ctrl-C and Ctrl-Z as keys, not as signals.
            KeyCode::Char('c' | 'd') if has_control => Self::ExitReason,
            KeyCode::Char('z') if has_control => Self::Suspend,
            KeyCode::Char('h') if has_control => Self::Backspace,
            KeyCode::Char('j') if has_control => Self::Enter,
            KeyCode::Char(typed) if !has_control && !typed.is_control() => Self::Character(typed),
            KeyCode::Esc => Self::Escape,
            KeyCode::Enter => Self::Enter,
            KeyCode::Backspace => Self::Backspace,
            KeyCode::Up => Self::Move(-1),
            KeyCode::Down => Self::Move(1),
            KeyCode::PageUp => Self::Move(-10),
            KeyCode::PageDown => Self::Move(10),
            _ => return None,
        })
    }
}

/// What the main loop must do after a key press. `None` is for keys that change only the screen.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    None,
    ExitReason,
    Suspend,
    Explain,
    CopyDrain,
}

/// The state of the user interface.
#[derive(Debug, Default)]
struct Screen {
    choice: Choice,
    /// Whether typed characters are added to the filter.
    is_typing: bool,
    /// A message that replaces the key help in the last line. Empty if there is none.
    message: String,
    /// A page that is shown instead of the table, until the next key press.
    page: Option<String>,
}

impl Screen {
    fn press(&mut self, key: Key) -> Action {
        self.message.clear();

        // While a page is shown, a key only closes it, unless the key quits or suspends.
        if !matches!(key, Key::ExitReason | Key::Suspend) && self.page.take().is_some() {
            return Action::None;
        }

        let row = self.choice.row.get_or_insert(0);
        match key {
            Key::ExitReason => return Action::ExitReason,
            Key::Suspend => return Action::Suspend,
            Key::Move(by) => *row = row.saturating_add_signed(by),
            Key::Character(typed) if self.is_typing => self.choice.filter.push(typed),
            Key::Backspace if self.is_typing => {
                self.choice.filter.pop();
            }
            Key::Enter if self.is_typing => self.is_typing = false,
            Key::Escape if self.is_typing || !self.choice.filter.is_empty() => {
                self.choice.filter.clear();
                self.is_typing = false;
            }
            Key::Escape | Key::Character('q' | 'Q') => return Action::ExitReason,
            Key::Character('/') => self.is_typing = true,
            Key::Character('j') => *row += 1,
            Key::Character('k') => *row = row.saturating_sub(1),
            Key::Enter => return Action::Explain,
            Key::Character('d') => return Action::CopyDrain,
            Key::Character(_) | Key::Backspace => {}
        }

        Action::None
    }

    /// Returns the text for a terminal of this size.
    fn text(&mut self, view: &OverviewView, width: usize, height: usize) -> String {
        let count = self.choice.backends(view).len();
        self.choice.row = self.choice.row.map(|row| row.min(count.saturating_sub(1)));

        if let Some(page) = &self.page {
            return page.lines().take(height).collect::<Vec<_>>().join("\n");
        }

        let last = match (&self.message, self.is_typing) {
            (message, false) if !message.is_empty() => message.clone(),
            (_, false) if self.choice.filter.is_empty() => KEYS.to_owned(),
            _ => format!("/{}", self.choice.filter),
        };
        let last: String = last.chars().take(width).collect();

        format!("{}\n{last}", table::top(view, &self.choice, width, height.saturating_sub(1)))
    }

    fn chosen<'a>(&self, view: &'a OverviewView) -> Option<(&'a AppView, &'a BackendView)> {
        self.choice.backends(view).get(self.choice.row?).copied()
    }
}

/// Returns a URL that an application serves.
fn url(app: &AppView) -> String {
    let host = app.domains.first().map_or("localhost", String::as_str).replace('*', "www");
    let scheme = if app.https { "https" } else { "http" };
    let port = if app.https { 443 } else { app.listen };
    let path = app.path.first().map_or("/", String::as_str);
    format!("{scheme}://{host}:{port}{path}")
}

/// Returns the command that drains the machine of a backend.
fn drain_command(backend: &BackendView) -> String {
    let address = backend.address.parse::<SocketAddr>();
    let host = address.map_or_else(|_| backend.node.clone(), |address| address.ip().to_string());
    format!("ssh root@{host} scrimp drain")
}

pub(super) async fn run(args: &args::Show) -> Result<(), ExitReason> {
    let node = client(&args.client).await?;
    let view = overview(&node).await?;

    if args.json {
        return print_json(&view);
    }
    if !stdin().is_terminal() || !stdout().is_terminal() {
        return print_table(&table::top(&view, &Choice::default(), table::UNLIMITED_WIDTH, usize::MAX));
    }

    interact(&node, view).await
}

async fn overview(node: &Client) -> anyhow::Result<OverviewView> {
    Ok(node.get("/v1/overview").await?)
}

/// Runs the full-screen view until the user quits.
async fn interact(node: &Client, mut view: OverviewView) -> Result<(), ExitReason> {
    let mut terminal = Terminal::open()?;
    let mut keys = read_keys();
    let mut updates = interval(UPDATE_INTERVAL);
    let mut resized = signal(SignalKind::window_change()).map_err(anyhow::Error::new)?;
    let mut interrupted = signal(SignalKind::interrupt()).map_err(anyhow::Error::new)?;
    let mut terminated = signal(SignalKind::terminate()).map_err(anyhow::Error::new)?;

    let choice = Choice { row: Some(0), ..Choice::default() };
    let mut screen = Screen { choice, ..Screen::default() };
    loop {
        let (width, height) = terminal.size();
        terminal.draw(&colour::for_stdout(&screen.text(&view, width, height))).context(CANNOT_WRITE)?;

        let key = tokio::select! {
            _ = updates.tick() => {
                view = overview(node).await?;
                continue;
            }
            _ = resized.recv() => continue,
            _ = interrupted.recv() => return Ok(()),
            _ = terminated.recv() => return Ok(()),
            key = keys.recv() => key.unwrap_or(Key::ExitReason),
        };

        match (screen.press(key), screen.chosen(&view)) {
            (Action::ExitReason, _) => return Ok(()),
            (Action::Suspend, _) => {
                drop(terminal);
                // Suspend the whole job, as the terminal does on Ctrl-Z. The call returns after `fg`.
                kill_current_process_group(Signal::TSTP).context("cannot suspend this process")?;
                terminal = Terminal::open()?;
            }
            (Action::Explain, Some((app, _))) => {
                screen.page = Some(match explain_url(node, "GET", &url(app)).await {
                    Ok(explanation) => table::explain(&explanation, SystemTime::now(), width),
                    Err(error) => error.to_string(),
                });
            }
            (Action::CopyDrain, Some((_, backend))) => {
                let command = drain_command(backend);
                terminal.copy(&command).context(CANNOT_WRITE)?;
                screen.message = format!("copied: {command}");
            }
            _ => {}
        }
    }
}

/// Reads keys on a separate thread, which runs until the process exits.
///
/// crossterm's `EventStream` is not used: it would read on the main thread, and that read never returns once the
/// terminal is closed.
fn read_keys() -> mpsc::Receiver<Key> {
    let (keys, input) = mpsc::channel(8);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if let Event::Key(event) = event
                && let Some(key) = Key::from_event(event)
                && keys.blocking_send(key).is_err()
            {
                return;
            }
        }
    });

    input
}

/// A guard that keeps the terminal in raw mode, on its alternate screen and without a cursor. Dropping it undoes all
/// three.
struct Terminal;

impl Terminal {
    fn open() -> anyhow::Result<Self> {
        terminal::enable_raw_mode().context("cannot switch the terminal to raw mode")?;
        let terminal = Self;
        execute!(stdout(), EnterAlternateScreen, cursor::Hide).context(CANNOT_WRITE)?;
        Ok(terminal)
    }

    /// Returns the width and height that text may use. Assumes a terminal of 80 by 24 if its size is unknown.
    fn size(&self) -> (usize, usize) {
        let size = terminal::window_size().ok().filter(|size| size.columns > 1 && size.rows > 0);
        let (width, height) = size.map_or((80, 24), |size| (size.columns.into(), size.rows.into()));

        // The last column stays free, because clearing the rest of a full line would clear its last character.
        (width - 1, height)
    }

    fn draw(&self, text: &str) -> io::Result<()> {
        // Each line is written over the old one, and the screen is sent as a whole, so that nothing flickers.
        let mut out = io::BufWriter::new(stdout());
        queue!(out, cursor::MoveTo(0, 0))?;

        for (row, line) in text.split('\n').enumerate() {
            let line_break = if row == 0 { "" } else { "\r\n" };
            queue!(out, Print(line_break), Print(line), Clear(ClearType::UntilNewLine))?;
        }

        execute!(out, Clear(ClearType::FromCursorDown))
    }

    /// Copies text to the clipboard of the machine that runs the terminal (OSC 52). Some terminals do not allow that.
    fn copy(&self, text: &str) -> io::Result<()> {
        execute!(stdout(), Print(format!("\x1b]52;c;{}\x07", BASE64_STANDARD.encode(text))))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Ignore errors: they mean that the terminal was closed, so there is nothing to restore.
        let _ = execute!(stdout(), cursor::Show, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

#[cfg(test)]
mod tests {
    use crossterm::event::KeyCode::{Backspace, Char, Down, Enter, Esc};

    use super::*;

    fn press(screen: &mut Screen, keys: &[KeyCode]) -> Action {
        let keys = keys.iter().map(|code| Key::from_event((*code).into()).unwrap());
        keys.map(|key| screen.press(key)).last().unwrap()
    }

    #[test]
    fn typed_letters_go_to_the_filter_until_enter() {
        let mut screen = Screen::default();
        assert_eq!(press(&mut screen, &[Char('/'), Char('q'), Char('d'), Char('x'), Backspace, Enter]), Action::None);
        assert_eq!((screen.choice.filter.as_str(), screen.is_typing), ("qd", false));
        assert_eq!(press(&mut screen, &[Char('d')]), Action::CopyDrain);
        assert_eq!(press(&mut screen, &[Enter]), Action::Explain);

        assert_eq!(press(&mut screen, &[Esc]), Action::None, "the first Escape removes the filter");
        assert_eq!(press(&mut screen, &[Esc]), Action::ExitReason);
    }

    #[test]
    fn any_key_closes_an_explanation() {
        let mut screen = Screen { page: Some(String::new()), ..Screen::default() };

        assert_eq!(press(&mut screen, &[Char('q')]), Action::None);
        assert_eq!((screen.page.take(), press(&mut screen, &[Down, Char('q')])), (None, Action::ExitReason));
        assert_eq!(screen.choice.row, Some(1));
    }

    #[test]
    fn control_keys_work_while_typing() {
        let control = |letter| Key::from_event(KeyEvent::new(Char(letter), KeyModifiers::CONTROL));
        let mut screen = Screen { is_typing: true, ..Screen::default() };

        let actions = ['z', 'c', 'd', 'a'].map(|letter| control(letter).map(|key| screen.press(key)));
        assert_eq!(actions, [Some(Action::Suspend), Some(Action::ExitReason), Some(Action::ExitReason), None]);
        assert_eq!(screen.choice.filter, "");
    }
}
