//! The format of a list of backends: one per line, `HOST[:PORT][,weight=NUMBER][,priority=NUMBER]`.
//!
//! This module does no I/O.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use scrimp_model::Failure;
use scrimp_model::name::{Host, Hostname, Port, Weight};
use scrimp_model::redact;

/// Maximum number of backends in a list from a discovery source, such as a file or a service registry.
pub(super) const LINES_MAX: usize = 1024;

/// Maximum number of characters of an invalid line that an error message quotes.
const SHOWN_CHARS_MAX: usize = 60;

/// One backend in a list. `H` is its IP address, or a [`Host`], which may be a name, before names are resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Line<H = IpAddr> {
    /// The backend's address or host name.
    pub host: H,
    /// The backend's port. `None` uses the port of the application.
    pub port: Option<Port>,
    /// Backends with a larger number get requests only while no backend with a smaller number can take them.
    pub priority: u16,
    /// The backend's share of the requests. `None` uses the weight of the application.
    pub weight: Option<Weight>,
}

impl FromStr for Line<Host> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',').map(str::trim);
        let address = parts.next().unwrap_or_default();
        let wrong = |what: &str| format!("{what} in \"{}\"", shown(text));
        let (host, port) = host_and_port(address).map_err(wrong)?;

        let mut weight = None;
        let mut priority = None;
        for part in parts {
            match part.split_once('=') {
                Some(("weight", number)) if weight.is_none() => {
                    let number = number.parse::<u16>().ok().and_then(|number| Weight::try_from(number).ok());
                    weight = Some(number.ok_or_else(|| wrong("a weight that is not from 1 to 1000"))?);
                }
                Some(("priority", number)) if priority.is_none() => {
                    let number = number.parse::<u16>().ok();
                    priority = Some(number.ok_or_else(|| wrong("a priority that is not from 0 to 65535"))?);
                }
                _ => return Err(wrong(&format!("unknown setting \"{}\"", shown(part)))),
            }
        }

        Ok(Self { host, port, priority: priority.unwrap_or_default(), weight })
    }
}

/// Parses a line whose host is an IP address. A host name is an error.
impl FromStr for Line {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Line { host, port, priority, weight } = text.parse::<Line<Host>>()?;
        match host {
            Host::Ip(host) => Ok(Self { host, port, priority, weight }),
            Host::Name(name) => Err(format!("{name} is not an address")),
        }
    }
}

fn host_and_port(text: &str) -> Result<(Host, Option<Port>), &'static str> {
    const NO_HOST: &str = "no address or host name";
    let port = |number: u16| Port::new(number).map(Some).ok_or("port 0");

    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok((Host::Ip(address.ip().to_canonical()), port(address.port())?));
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((Host::Ip(ip.to_canonical()), None));
    }

    let (name, number) = text.split_once(':').map_or((text, None), |(name, number)| (name, Some(number)));
    let name: Hostname = name.parse().map_err(|_| NO_HOST)?;

    // Reject a numeric last label: "10.0.0.300" is a mistyped address, not a host name.
    let last_label = name.as_str().rsplit('.').next().unwrap_or_default();
    if last_label.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(NO_HOST);
    }

    let Some(number) = number else { return Ok((Host::Name(name), None)) };
    let number = number.parse::<u16>().map_err(|_| "a port that is not from 1 to 65535")?;
    Ok((Host::Name(name), port(number)?))
}

/// Formats the backend as a line of a list, which can be parsed again.
impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}", SocketAddr::new(self.host, port.get()))?,
            None => write!(f, "{}", self.host)?,
        }
        if let Some(weight) = self.weight {
            write!(f, ",weight={}", weight.get())?;
        }
        if self.priority > 0 {
            write!(f, ",priority={}", self.priority)?;
        }
        Ok(())
    }
}

/// Makes `text` safe to quote in a message: shortens it, redacts the secrets of a URL, and replaces control characters.
fn shown(text: &str) -> String {
    redact::url(text).chars().take(SHOWN_CHARS_MAX).map(|char| if char.is_control() { ' ' } else { char }).collect()
}

/// A parsed list of backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct List<H = IpAddr> {
    /// The backends in the list, one for each line that gives an address.
    pub(super) lines: Vec<Line<H>>,
    /// Describes the first invalid line, and how many more there are. `None` if all lines are valid.
    pub(super) problem: Option<Failure>,
}

impl List<Host> {
    /// Parses a list. Empty lines and comments, which begin with `#`, are ignored.
    ///
    /// # Errors
    /// If all lines are invalid, or there are more than [`LINES_MAX`].
    pub(super) fn read(text: &str) -> Result<Self, String> {
        let without_comment = |line: &str| line.split('#').next().unwrap_or_default().trim().to_owned();
        let numbered = text.lines().map(without_comment).enumerate().filter(|(_, line)| !line.is_empty());

        let mut lines = Vec::new();
        let mut wrong = Vec::new();
        for (at, line) in numbered {
            match line.parse::<Line<Host>>() {
                Ok(line) => lines.push(line),
                Err(error) => wrong.push(format!("line {}: {error}", at + 1)),
            }
            if lines.len() + wrong.len() > LINES_MAX {
                return Err(format!("the list has more than {LINES_MAX} lines"));
            }
        }

        let problem = match wrong.as_slice() {
            [] => None,
            [only] => Some(only.clone()),
            [first, more @ ..] => Some(format!("{first}; {} more wrong lines", more.len())),
        };
        match problem {
            Some(problem) if lines.is_empty() => Err(problem),
            problem => Ok(Self { lines, problem: problem.map(|problem| Failure::from(problem).context("left out")) }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_host_port_weight_and_priority() {
        let line = |text: &str| {
            let line = text.parse::<Line<Host>>().ok()?;
            let host = match line.host {
                Host::Ip(ip) => ip.to_string(),
                Host::Name(name) => name.to_string(),
            };
            Some((host, line.port.map(Port::get), line.weight.map(Weight::get), line.priority))
        };
        let expected = |host: &str, port, weight, priority| Some((host.to_owned(), port, weight, priority));

        assert_eq!(line("10.0.0.5"), expected("10.0.0.5", None, None, 0));
        assert_eq!(line("10.0.0.5:81, weight=50"), expected("10.0.0.5", Some(81), Some(50), 0));
        assert_eq!(line("[fd00::1]:81,priority=7"), expected("fd00::1", Some(81), None, 7));
        assert_eq!(line("fd00::1"), expected("fd00::1", None, None, 0));
        assert_eq!(line("b1.example.com:81"), expected("b1.example.com", Some(81), None, 0));

        for wrong in
            ["", "10.0.0.300", "10.0.0.5:0", "a b", "a:b", "10.0.0.5,weight=0", "10.0.0.5,x=1", "a,priority=-1"]
        {
            assert_eq!(line(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn written_line_is_read_again() {
        for text in ["10.0.0.5", "[fd00::1]:81,weight=3,priority=7", "fd00::1,weight=1000"] {
            assert_eq!(text.parse::<Line>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn comment_ends_at_a_carriage_return() {
        let text = scrimp_sys::text::decode_lossy(b"10.0.0.5\r# note\r10.0.0.6\r\n");
        assert_eq!(List::read(&text).unwrap().lines.len(), 2);
    }

    #[test]
    fn wrong_lines_are_left_out_and_named() {
        let list = List::read("# one\n10.0.0.2\n\n10.0.0.1:80 # two\n10.0.0.300\nx y\n10.0.0.2\n").unwrap();
        assert_eq!(list.lines.len(), 3);
        let problem = list.problem.unwrap();
        assert!(
            problem.to_string().contains("line 5")
                && problem.to_string().contains("10.0.0.300")
                && problem.to_string().contains("1 more"),
            "{problem}"
        );

        assert!(List::read("x y\n<p>").is_err());
        assert_eq!(List::read("# nothing\n"), Ok(List { lines: vec![], problem: None }));
        assert!(List::read(&"10.0.0.1\n".repeat(LINES_MAX + 1)).is_err());
    }
}
