//! The line in which a balancer stores and sends the election of one database. This module does no I/O.
//!
//! The line has the database's name, term, primary, vote and flags:
//!
//! ```text
//! primary db 3 db-2 db-2 released,shared
//! ```
//!
//! State files and seed stores can still have a line of format 1. After the primary, it has the former primary, the
//! vote, whether a health check decides, and the machines with old data. Its `true` or `false` tells the two apart.
//!
//! ```text
//! primary db 3 db-2 db-1 db-2 false db-1,db-3
//! ```

use std::fmt;

use scrimp_model::name::{AppName, NodeName};

use super::Election;

/// Parses a line without its line break. Returns `None` if it is invalid, or is not about a database.
pub(in crate::pool) fn read(line: &str) -> Option<(AppName, Election)> {
    let words: Vec<&str> = line.split(' ').collect();
    let ["primary", app, term, primary, ref rest @ ..] = words[..] else { return None };

    let primary = read_name(primary)?;
    let election = match *rest {
        [former, _vote, has_check @ ("true" | "false"), ref stale @ ..] => {
            let had_rivals = stale.first().is_some_and(|names| !names.is_empty());
            from_format_1(primary, read_name(former)?, has_check == "true", had_rivals)
        }
        [vote, flags, ..] => from_flags(primary, read_name(vote)?, flags),
        _ => return None,
    };
    Some((app.parse().ok()?, Election { term: term.parse().ok()?, ..election }))
}

/// Whether [`read`] understands all of a line. It ignores unknown flags, which may be damaged or from a later version.
pub(in crate::pool) fn is_known(line: &str) -> bool {
    let is_flag = |flag: &str| {
        let is_claim = flag.strip_prefix("claimed=").is_some_and(|term| term.parse::<u64>().is_ok());
        is_claim || ["", "checked", "released", "contested", "shared"].contains(&flag)
    };

    let has_known_flags = match Vec::from_iter(line.split(' ').skip(5))[..] {
        [_vote, "true" | "false", ..] => true,
        [flags, ..] => flags.split(',').all(is_flag),
        [] => false,
    };
    has_known_flags && read(line).is_some()
}

/// Parses the name of a machine, or `-` for none. The outer `None` means that the word is invalid.
fn read_name(word: &str) -> Option<Option<NodeName>> {
    if word == "-" { Some(None) } else { word.parse().ok().map(Some) }
}

fn from_flags(primary: Option<NodeName>, vote: Option<NodeName>, flags: &str) -> Election {
    let has_flag = |name| flags.split(',').any(|flag| flag == name);
    let claimed_term = flags.split(',').find_map(|flag| flag.strip_prefix("claimed=")?.parse().ok());

    Election {
        claimed_term: claimed_term.unwrap_or(0),
        primary,
        vote,
        has_check: has_flag("checked"),
        is_released: has_flag("released"),
        is_contested: has_flag("contested"),
        is_shared: has_flag("shared"),
        ..Election::default()
    }
}

/// Converts the fields of format 1. Its vote is dropped, because it followed other rules, and the offers give a new one.
fn from_format_1(primary: Option<NodeName>, former: Option<NodeName>, has_check: bool, had_rivals: bool) -> Election {
    // Format 1 had a term without a primary after a machine had given the database up. That machine has the newest
    // data, so no other machine may serve without a command.
    let is_released = primary.is_none() && former.is_some();
    let primary = primary.or(former);

    Election {
        is_contested: primary.is_none() && had_rivals,
        vote: primary.clone(),
        primary,
        has_check,
        is_released,
        // Format 1 does not say whether there is a second balancer. Assume one, because it may know a later move.
        is_shared: true,
        ..Election::default()
    }
}

/// Writes the line of `election`, with its line break.
pub(super) fn write(f: &mut fmt::Formatter<'_>, app: &AppName, election: &Election) -> fmt::Result {
    let claim = format!("claimed={}", election.claimed_term);
    let flags = [
        ("checked", election.has_check),
        ("released", election.is_released),
        ("contested", election.is_contested),
        ("shared", election.is_shared),
        (claim.as_str(), election.has_missed_move()),
    ];
    let set_flags: Vec<&str> = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect();

    let [primary, vote] = [&election.primary, &election.vote].map(|name| name.as_ref().map_or("-", NodeName::as_str));
    writeln!(f, "primary {app} {} {primary} {vote} {}", election.term, set_flags.join(","))
}

#[cfg(test)]
mod tests {
    use crate::pool::Elections;

    #[test]
    fn line_of_format_1_keeps_its_meaning() {
        for (old, new) in [
            ("3 db-2 db-1 db-2 false db-1", "3 db-2 db-2 shared"),
            ("1 db-1 - db-1 true ", "1 db-1 db-1 checked,shared"),
            ("3 db-2 db-1 db-2 false", "3 db-2 db-2 shared"),
            ("2 - db-1 - false db-2", "2 db-1 db-1 released,shared"),
            ("0 - - - false db-1,db-2", "0 - - contested,shared"),
        ] {
            assert_eq!(Elections::read(&format!("primary db {old}\n")).to_string(), format!("primary db {new}\n"));
        }
    }
}
