//! The command `top`: applications, requests and response times, updated every 2 s.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustix::termios::{LocalModes, OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};
use scrimp_admin::view::{AppView, BackendView, OverviewView};
use scrimp_config::args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::interval;

use super::ask::client;
use super::{End, print};
use crate::explain::explain_url;
use crate::table;
use crate::table::Choice;

/// Time between two updates.
const PAUSE: Duration = Duration::from_secs(2);

/// A key that has a meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Key {
    Character(char),
    Backspace,
    Enter,
    Escape,
    Move(isize),
    /// The input has ended.
    End,
}

impl Key {
    /// Reads the bytes that the terminal sends for one key.
    fn read(bytes: &[u8]) -> Option<Self> {
        Some(match bytes {
            b"\x1b" => Self::Escape,
            b"\x04" => Self::End,
            b"\r" | b"\n" => Self::Enter,
            b"\x7f" | b"\x08" => Self::Backspace,
            b"\x1b[A" | b"\x1bOA" => Self::Move(-1),
            b"\x1b[B" | b"\x1bOB" => Self::Move(1),
            b"\x1b[5~" => Self::Move(-10),
            b"\x1b[6~" => Self::Move(10),
            text => Self::Character(str::from_utf8(text).ok()?.chars().next().filter(|one| !one.is_control())?),
        })
    }
}

/// The command of a key. A key that changes only the screen has none.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    None,
    End,
    Explain,
    CopyDrain,
}

/// The user's choices.
#[derive(Debug, Default)]
struct Screen {
    choice: Choice,
    /// Whether characters go to the filter.
    is_typing: bool,
    /// The last line, if it has a message.
    message: String,
    /// A text in place of the table, until the next key.
    page: Option<String>,
}

impl Screen {
    fn press(&mut self, key: Key) -> Action {
        self.message.clear();
        if self.page.take().is_some() && key != Key::End {
            return Action::None;
        }
        let row = self.choice.row.get_or_insert(0);
        match key {
            Key::End => return Action::End,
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
            Key::Escape | Key::Character('q' | 'Q') => return Action::End,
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
            (_, false) if self.choice.filter.is_empty() => return table::top(view, &self.choice, width, height),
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
    let (scheme, port) = if app.https { ("https", 443) } else { ("http", app.listen) };
    format!("{scheme}://{host}:{port}{}", app.path)
}

/// Returns the command that drains the machine of a backend.
fn drain_command(backend: &BackendView) -> String {
    let address = backend.address.parse::<SocketAddr>();
    let host = address.map_or_else(|_| backend.node.clone(), |address| address.ip().to_string());
    format!("ssh root@{host} scrimp drain")
}

pub(super) async fn run(args: &args::Show) -> Result<(), End> {
    let node = client(&args.client).await?;
    let ask = async || node.get::<OverviewView>("/v1/overview").await.map_err(anyhow::Error::new);
    let mut view = ask().await?;
    if args.json {
        return print(&serde_json::to_string_pretty(&view).map_err(anyhow::Error::new)?);
    }
    let Some(terminal) = Terminal::open() else {
        return print(&table::top(&view, &Choice::default(), table::FULL, usize::MAX));
    };
    let (mut keys, mut updates) = (read_keys(), interval(PAUSE));
    let mut resized = signal(SignalKind::window_change()).map_err(anyhow::Error::new)?;
    let mut ended = signal(SignalKind::interrupt()).map_err(anyhow::Error::new)?;
    let mut terminated = signal(SignalKind::terminate()).map_err(anyhow::Error::new)?;
    let choice = Choice { row: Some(0), ..Choice::default() };
    let mut screen = Screen { choice, ..Screen::default() };
    loop {
        let (width, height) = terminal.size();
        terminal.draw(&screen.text(&view, width, height));
        let key = tokio::select! {
            _ = updates.tick() => {
                view = ask().await?;
                continue;
            }
            _ = resized.recv() => continue,
            _ = ended.recv() => return Ok(()),
            _ = terminated.recv() => return Ok(()),
            key = keys.recv() => key.unwrap_or(Key::End),
        };
        match (screen.press(key), screen.chosen(&view)) {
            (Action::End, _) => return Ok(()),
            (Action::Explain, Some((app, _))) => {
                screen.page = Some(match explain_url(&node, &url(app)).await {
                    Ok(answer) => table::explain(&answer, SystemTime::now(), width),
                    Err(error) => error.to_string(),
                });
            }
            (Action::CopyDrain, Some((_, backend))) => {
                let command = drain_command(backend);
                terminal.copy(&command);
                screen.message = format!("copied: {command}");
            }
            _ => {}
        }
    }
}

/// Reads keys on a thread of its own, which ends with the process.
fn read_keys() -> mpsc::Receiver<Key> {
    let (keys, input) = mpsc::channel(8);
    std::thread::spawn(move || {
        let (mut stdin, mut bytes) = (std::io::stdin().lock(), [0; 8]);
        while let Ok(length @ 1..) = stdin.read(&mut bytes) {
            let Some(key) = Key::read(bytes.get(..length).unwrap_or_default()) else { continue };
            if keys.blocking_send(key).is_err() {
                return;
            }
        }
    });
    input
}

/// The terminal, with its second screen in use. The first one is back after the drop.
struct Terminal {
    before: Termios,
}

impl Terminal {
    /// Returns `None` if the output or the input is not a terminal.
    fn open() -> Option<Self> {
        let (input, output) = (std::io::stdin(), std::io::stdout());
        let before = tcgetattr(&input).ok().filter(|_| isatty(&output))?;
        let mut mode = before.clone();
        mode.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Now, &mode).ok()?;
        write("\x1b[?1049h\x1b[?25l");
        Some(Self { before })
    }

    /// Returns the width and height for texts.
    fn size(&self) -> (usize, usize) {
        let size = tcgetwinsize(std::io::stdout()).ok().filter(|size| size.ws_col > 1 && size.ws_row > 0);
        let (width, height) = size.map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()));
        // The last column stays free, because clearing the rest of a full line would clear its last character.
        (width - 1, height)
    }

    fn draw(&self, text: &str) {
        // Each line is written over the old one, so that nothing flickers.
        write(&format!("\x1b[H{}\x1b[K\x1b[J", text.replace('\n', "\x1b[K\r\n")));
    }

    /// Puts a text into the clipboard of the terminal's machine. Some terminals do not allow that.
    fn copy(&self, text: &str) {
        write(&format!("\x1b]52;c;{}\x07", BASE64_STANDARD.encode(text)));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        write("\x1b[?25h\x1b[?1049l");
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.before);
    }
}

/// Writes to the terminal. Errors are ignored: they mean that the terminal was closed.
fn write(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn press(screen: &mut Screen, keys: &[&str]) -> Action {
        let keys = keys.iter().map(|bytes| Key::read(bytes.as_bytes()).unwrap());
        keys.map(|key| screen.press(key)).last().unwrap()
    }

    #[test]
    fn typed_letters_go_to_the_filter_until_enter() {
        let mut screen = Screen::default();
        assert_eq!(press(&mut screen, &["/", "q", "d", "x", "\x7f", "\r"]), Action::None);
        assert_eq!((screen.choice.filter.as_str(), screen.is_typing), ("qd", false));
        assert_eq!(press(&mut screen, &["d"]), Action::CopyDrain);
        assert_eq!(press(&mut screen, &["\r"]), Action::Explain);
        assert_eq!(press(&mut screen, &["\x1b"]), Action::None, "the first Escape removes the filter");
        assert_eq!(press(&mut screen, &["\x1b"]), Action::End);
    }

    #[test]
    fn any_key_closes_an_explanation() {
        let mut screen = Screen { page: Some(String::new()), ..Screen::default() };
        assert_eq!(press(&mut screen, &["q"]), Action::None);
        assert_eq!((screen.page.take(), press(&mut screen, &["\x1b[B", "q"])), (None, Action::End));
        assert_eq!(screen.choice.row, Some(1));
    }
}
