//! Parses and prints the addresses of the admin API.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

/// An address of the admin API: `unix:/run/scrimp-lb/scrimp.sock` or `127.0.0.1:9377`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum AdminAddr {
    /// A unix socket. Only root and the node's own user can connect to it.
    Unix(PathBuf),
    /// A TCP port.
    Tcp(SocketAddr),
}

/// The suffix of the path of a read-only unix socket.
const READ_ONLY: &str = ".readonly";

impl AdminAddr {
    /// Returns the read-only socket that belongs to this unix socket, such as `scrimp.sock.readonly`. It accepts no
    /// changes, so it is safe to forward to another machine. Returns `None` for a TCP address.
    #[must_use]
    pub fn read_only(&self) -> Option<Self> {
        let Self::Unix(path) = self else { return None };

        let mut path = path.clone();
        if !self.is_read_only() {
            path.as_mut_os_string().push(READ_ONLY);
        }
        Some(Self::Unix(path))
    }

    /// Returns whether this is a socket that only reads.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Unix(path) if path.to_string_lossy().ends_with(READ_ONLY))
    }
}

/// The text is not a valid admin address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("admin address {0:?} is not valid: use unix:/run/scrimp-lb/scrimp.sock, or IP:PORT like 127.0.0.1:9377")]
pub struct AdminAddrError(String);

impl FromStr for AdminAddr {
    type Err = AdminAddrError;
    fn from_str(text: &str) -> Result<Self, AdminAddrError> {
        let error = || AdminAddrError(text.chars().take(200).collect());

        if let Some(path) = text.strip_prefix("unix:") {
            return if path.is_empty() { Err(error()) } else { Ok(Self::Unix(path.into())) };
        }

        if let Some(port) = text.strip_prefix("localhost:") {
            let port = port.parse().map_err(|_| error())?;
            return Ok(Self::Tcp((Ipv4Addr::LOCALHOST, port).into()));
        }

        text.parse().map(Self::Tcp).map_err(|_| error())
    }
}

impl fmt::Display for AdminAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Tcp(address) => address.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_printed_as_written() {
        for text in ["unix:/run/scrimp-lb/scrimp.sock", "127.0.0.1:9377", "[::1]:9377", "0.0.0.0:0"] {
            assert_eq!(text.parse::<AdminAddr>().unwrap().to_string(), text);
        }

        assert_eq!("localhost:1".parse::<AdminAddr>().unwrap().to_string(), "127.0.0.1:1");
    }

    #[test]
    fn invalid_address_is_refused_with_an_example() {
        for text in ["", "unix:", "/run/scrimp.sock", "9377", ":9377", "example.com:80", "127.0.0.1:99999"] {
            let error = text.parse::<AdminAddr>().unwrap_err().to_string();
            assert!(error.contains("unix:/run/scrimp-lb/scrimp.sock"), "{error}");
        }
    }
}
