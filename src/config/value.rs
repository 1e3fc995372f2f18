//! Converts values of the configuration to types such as ports, durations and paths. The errors have the form
//! "expected …, found …".

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use scrimp_model::name::Port;

use super::section::unknown;
use super::tree::{Node, Value, quote};

/// Returns a string. `expected` describes it for the error message ("expected …, found …").
pub(super) fn text<'n>(node: &'n Node, expected: &str) -> Result<&'n str, String> {
    match &node.value {
        Value::Text(text) | Value::Word(text) => Ok(text),
        other => Err(format!("expected {expected}, found {}", other.describe())),
    }
}

/// Parses a string with the `FromStr` of `T`. The parser's error becomes the message for the user.
pub(super) fn parse<T: FromStr<Err: std::fmt::Display>>(node: &Node) -> Result<T, String> {
    text(node, "a string in quotes")?.parse().map_err(|error: T::Err| error.to_string())
}

/// Looks up a string in `choices`, and returns the value that is paired with it.
pub(super) fn choice<T: Copy>(node: &Node, choices: &[(&str, T)]) -> Result<T, String> {
    let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
    let given = text(node, &format!("one of {}", words.join(", ")))?;

    let chosen = choices.iter().find(|(word, _)| *word == given);
    chosen.map(|(_, meaning)| *meaning).ok_or_else(|| unknown(given, &words))
}

/// Returns a boolean. A flag gives it as the text `true` or `false`. In a file it must not be in quotes.
pub(super) fn boolean(node: &Node) -> Result<bool, String> {
    match &node.value {
        Value::Boolean(value) => Ok(*value),
        Value::Word(word) if word == "true" => Ok(true),
        Value::Word(word) if word == "false" => Ok(false),
        other => Err(format!("expected true or false, found {}", other.describe())),
    }
}

/// Returns an integer within `range`. A flag or a variable gives it as text. In a file it must not be in quotes.
pub(super) fn integer(node: &Node, range: RangeInclusive<i64>) -> Result<i64, String> {
    let number = match &node.value {
        Value::Integer(number) => Some(*number),
        Value::Word(text) => text.parse().ok(),
        _ => None,
    };

    number.filter(|number| range.contains(number)).ok_or_else(|| {
        format!("expected a whole number from {} to {}, found {}", range.start(), range.end(), node.value.describe())
    })
}

/// Returns a port. Unlike other numbers, it may be in quotes in a file.
pub(super) fn port(node: &Node) -> Result<Port, String> {
    let number = match &node.value {
        Value::Integer(number) => u16::try_from(*number).ok(),
        Value::Text(text) | Value::Word(text) => text.parse().ok(),
        _ => None,
    };

    number
        .and_then(Port::new)
        .ok_or_else(|| format!("expected a port from 1 to 65535, found {}", node.value.describe()))
}

/// Returns an IP address without a port.
pub(super) fn ip(node: &Node) -> Result<IpAddr, String> {
    const EXPECTED: &str = "an IP address without port, like 127.0.0.1";
    let given = text(node, EXPECTED)?;
    given.parse().map_err(|_| format!("expected {EXPECTED}, found {}", quote(given)))
}

/// Returns a duration, which must have a unit.
pub(super) fn duration(node: &Node, range: RangeInclusive<Duration>) -> Result<Duration, String> {
    const EXPECTED: &str = "a duration with its unit, like \"10s\" or \"500ms\"";
    let given = text(node, EXPECTED)?;
    let duration =
        humantime::parse_duration(given).map_err(|_| format!("expected {EXPECTED}, found {}", quote(given)))?;
    if range.contains(&duration) {
        return Ok(duration);
    }

    let [min, max] = [range.start(), range.end()].map(|bound| humantime::format_duration(*bound));
    Err(format!("expected a duration from {min} to {max}, found {}", quote(given)))
}

/// Returns a number of bytes, given with a unit (`"64KiB"`, `"1.5MB"`) or as a plain number.
pub(super) fn size(node: &Node, range: RangeInclusive<u64>) -> Result<u64, String> {
    let [min, max] = [range.start(), range.end()].map(|bytes| format!("{:.0}", ByteSize(*bytes)).replace(' ', ""));
    bytes(node, range, &format!("a size from \"{min}\" to \"{max}\""))
}

/// Returns a number of bytes per second, written like a [`size`].
pub(super) fn bandwidth(node: &Node) -> Result<NonZeroU64, String> {
    const EXPECTED: &str = "bytes per second from \"10KB\" to \"1000GB\", like \"1MB\"";
    let rate = bytes(node, 10_000..=scrimp_model::app::AppLimits::BANDWIDTH_MAX, EXPECTED)?;
    Ok(NonZeroU64::new(rate).expect("the range excludes 0"))
}

/// Parses a number of bytes. `kB`, `MB`, `GB` and `k`, `M`, `G` are powers of 1000; `KiB`, `MiB` and `GiB` are powers
/// of 1024. `expected` describes the range for the error message.
pub(super) fn bytes(node: &Node, range: RangeInclusive<u64>, expected: &str) -> Result<u64, String> {
    let error = || format!("expected {expected}, found {}", node.value.describe());
    let bytes = match &node.value {
        Value::Integer(number) => u64::try_from(*number).ok(),
        Value::Text(text) | Value::Word(text) => {
            let text = text.trim();
            // Reject two inputs that bytesize accepts: a plus sign, and an overflow, which it turns into `u64::MAX`.
            let size = text.parse::<ByteSize>().ok().filter(|size| !text.starts_with('+') && size.0 < u64::MAX);

            // Reject a small `b`. The user may mean megabits by `Mb`, but bytesize reads megabytes: 8 times as much.
            if size.is_some() && text.ends_with('b') {
                return Err(format!("{}: a small b means bits, so give the value in bytes, with B", error()));
            }
            size.map(|size| size.0)
        }
        _ => None,
    };

    bytes.filter(|bytes| range.contains(bytes)).ok_or_else(error)
}

/// Returns a path. A relative one refers to the configuration file's directory, or to the current directory if it comes
/// from a flag or the environment.
pub(super) fn path(node: &Node) -> Result<PathBuf, String> {
    let given = text(node, "a path in quotes")?;
    if given.is_empty() || given.contains('\0') {
        return Err(format!("expected a path, found {}", quote(given)));
    }
    Ok(node.position.directory().join(given))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::SourcePosition;

    fn node(value: Value) -> Node {
        Node { position: SourcePosition::nowhere(), value }
    }

    fn quoted(text: &str) -> Node {
        node(Value::Text(text.to_owned()))
    }

    #[test]
    fn sizes_have_binary_units() {
        let all = 0..=u64::MAX;
        for (text, bytes) in [("64KiB", 65536), ("1MiB", 1 << 20), ("2 GiB", 2 << 30), ("512", 512), ("7B", 7)] {
            assert_eq!(size(&quoted(text), all.clone()), Ok(bytes), "{text}");
        }

        for text in ["", "KiB", "-1", "+1", "99999999999999GiB", "1 2"] {
            assert!(size(&quoted(text), all.clone()).is_err(), "{text}");
        }

        let error = size(&node(Value::Integer(5)), 1024..=1 << 20).unwrap_err();
        assert!(error.contains("\"1KiB\" to \"1MiB\", found the number 5"), "{error}");
    }

    #[test]
    fn bandwidths_have_decimal_and_binary_units() {
        let of = |text: &str| bandwidth(&quoted(text)).map(NonZeroU64::get);
        let bytes = ["1MB", "500 KB", "1MiB", "20000"].map(of);
        assert_eq!(bytes, [Ok(1_000_000), Ok(500_000), Ok(1 << 20), Ok(20_000)]);

        for text in ["", "MB", "1Mbit", "9KB", "1001GB", "-1MB"] {
            assert!(of(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_and_bandwidths_have_the_same_units() {
        for (text, bytes) in [
            ("500MB", 500_000_000),
            ("1.5GiB", 3 << 29),
            ("2G", 2_000_000_000),
            ("1.5MB", 1_500_000),
            ("500kB", 500_000),
            ("64KB", 64_000),
            (" 64 KiB ", 65_536),
        ] {
            assert_eq!(size(&quoted(text), 0..=1 << 40), Ok(bytes), "{text}");
            assert_eq!(bandwidth(&quoted(text)).map(NonZeroU64::get), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn units_of_bits_are_refused() {
        for text in ["100Mb", "100 mb", "1Gb", "100Kib", "100000b"] {
            for error in [size(&quoted(text), 0..=1 << 40).unwrap_err(), bandwidth(&quoted(text)).unwrap_err()] {
                assert!(error.contains("a small b means bits"), "{error}");
            }
        }
    }

    #[test]
    fn durations_need_a_unit_and_a_range() {
        let range = Duration::from_millis(1)..=Duration::from_secs(86400);
        assert_eq!(duration(&quoted("1m 30s"), range.clone()), Ok(Duration::from_secs(90)));

        for (given, found) in [
            (quoted("10"), "found \"10\""),
            (node(Value::Integer(10)), "found the number 10"),
            (quoted("0s"), "from 1ms to 1day, found \"0s\""),
            (quoted("25h"), "from 1ms to 1day"),
        ] {
            let error = duration(&given, range.clone()).unwrap_err();
            assert!(error.contains(found), "{error}");
        }
    }

    #[test]
    fn only_ports_may_be_in_quotes() {
        assert_eq!(port(&quoted("8080")).unwrap().get(), 8080);
        for bad in [quoted("0"), quoted("65536"), quoted(""), node(Value::Integer(-1)), node(Value::Boolean(true))] {
            assert!(port(&bad).is_err(), "{bad:?}");
        }

        assert!(integer(&quoted("5"), 0..=9).is_err());
        assert_eq!(integer(&node(Value::Word("5".to_owned())), 0..=9), Ok(5));
    }
}
