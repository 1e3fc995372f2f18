//! The key `users`: names with bcrypt hashes, for HTTP basic authentication.
//!
//! Only gossip carries the hashes. `Debug`, JSON and the variables of templates show [`PasswordHash::HIDDEN`] instead.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize, Serializer};

/// Maximum number of users in one file.
const USERS_MAX: usize = 64;

/// Maximum number of entries in a merged list of users. Lists are merged when the backends of one application offer
/// different ones.
const MERGED_MAX: usize = 4 * USERS_MAX;

/// Maximum number of hashes for one name in a merged list. A login may cost a bcrypt verification for each.
const HASHES_MAX: usize = 4;

/// The name of a user: `[A-Za-z0-9._@+-]{1,64}`. It needs no escapes in a header or in a generated file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct UserName(Box<str>);

impl UserName {
    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for UserName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'@' | b'+' | b'-');
        if (1..=64).contains(&text.len()) && text.bytes().all(is_allowed) {
            Ok(Self(text.into()))
        } else {
            // Do not quote the input in the error: it may be a password in the wrong place.
            Err("the user's name is not valid: use 1 to 64 of A-Z, a-z, 0-9 and . _ @ + -".to_owned())
        }
    }
}

string_conversions!(UserName);

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A bcrypt hash: `$2a$`, `$2b$` or `$2y$`, a cost from 4 to 14, `$`, and 53 of `./A-Za-z0-9`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct PasswordHash(Box<str>);

impl PasswordHash {
    /// The highest bcrypt cost that is accepted. Verifying a password at this cost takes about a second.
    pub const COST_MAX: u32 = 14;

    /// The placeholder that JSON shows instead of a hash. It is read back as a hash that no password matches.
    pub const HIDDEN: &str = "hidden";

    const NO_PASSWORD: &str = "$2b$04$.....................................................";

    /// Returns the hash itself. Use it only to verify a password, or for the files of nginx and HAProxy.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the bcrypt cost. A verification takes 2^cost rounds.
    #[must_use]
    pub fn cost(&self) -> u32 {
        self.0.get(4..6).and_then(|cost| cost.parse().ok()).unwrap_or(Self::COST_MAX)
    }
}

impl FromStr for PasswordHash {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FIX: &str = "make the line with `scrimp password NAME`";
        let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/');

        match text.as_bytes() {
            [b'$', b'2', b'a' | b'b' | b'y', b'$', b'0'..=b'9', b'0'..=b'9', b'$', rest @ ..]
                if rest.len() == 53 && rest.iter().all(is_base64) =>
            {
                let hash = Self(text.into());
                match hash.cost() {
                    4..=Self::COST_MAX => Ok(hash),
                    cost => Err(format!("the bcrypt cost is {cost}, but must be 4 to {}: {FIX}", Self::COST_MAX)),
                }
            }
            _ => Err(format!("the hash is not bcrypt: {FIX}")),
        }
    }
}

impl TryFrom<String> for PasswordHash {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text == Self::HIDDEN { Self::NO_PASSWORD.parse() } else { text.parse() }
    }
}

impl Serialize for PasswordHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = if serializer.is_human_readable() { Self::HIDDEN } else { &self.0 };
        serializer.serialize_str(text)
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::HIDDEN)
    }
}

/// One line of a file of users.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct User {
    /// The user name for basic authentication.
    pub name: UserName,
    /// The hash of the password.
    pub hash: PasswordHash,
}

/// The users who may log in: sorted, at least one. If backends offer different passwords for a user, that name appears
/// with up to 4 hashes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<User>")]
pub struct Users(Vec<User>);

impl Users {
    /// Returns the entries, sorted by name.
    #[must_use]
    pub fn as_slice(&self) -> &[User] {
        &self.0
    }

    /// Returns the union of `lists`, or `None` if there is no list. The union is truncated to [`HASHES_MAX`] hashes for
    /// each name and [`MERGED_MAX`] entries.
    pub(super) fn merge<'a>(lists: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let sorted: Vec<&User> = lists.flat_map(|list| &list.0).collect::<BTreeSet<_>>().into_iter().collect();
        let kept = sorted.chunk_by(|a, b| a.name == b.name).flat_map(|same| same.iter().take(HASHES_MAX));
        let users: Vec<User> = kept.take(MERGED_MAX).map(|user| User::clone(user)).collect();
        (!users.is_empty()).then_some(Self(users))
    }

    /// Checks that the list of users from a single backend, before any merging, is within the limits.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.0.len() > USERS_MAX {
            return Err(format!("the file has {} users, more than {USERS_MAX}: remove some", self.0.len()));
        }

        match self.0.windows(2).find(|pair| pair[0].name == pair[1].name) {
            Some(pair) => Err(format!("user {} has two lines: remove the old one", pair[0].name)),
            None => Ok(()),
        }
    }
}

impl TryFrom<Vec<User>> for Users {
    type Error = String;

    fn try_from(mut users: Vec<User>) -> Result<Self, String> {
        if users.is_empty() {
            return Err("the file is empty: add a line from `scrimp password NAME`, or write \"off\"".to_owned());
        }

        users.sort();
        Ok(Self(users))
    }
}

/// Parses the text of a file: 1 to 64 lines `NAME:HASH`. Skips empty lines and those that begin with `#`. An error
/// gives the line number, but never quotes the line, which may contain a password.
impl FromStr for Users {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let read = |line: &str| -> Result<User, String> {
            let (name, hash) =
                line.split_once(':').ok_or("expected NAME:HASH: make the line with `scrimp password NAME`")?;
            Ok(User { name: name.parse()?, hash: hash.parse()? })
        };

        let lines = text.lines().map(str::trim).zip(1_usize..);
        let users = lines
            .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
            .map(|(line, number)| read(line).map_err(|error| format!("line {number}: {error}")));

        let users = Self::try_from(users.collect::<Result<Vec<User>, String>>()?)?;
        users.check()?;
        Ok(users)
    }
}

/// Lists the names with commas.
impl fmt::Display for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<&str> = self.0.iter().map(|user| user.name.as_str()).collect();
        names.dedup();
        f.write_str(&names.join(", "))
    }
}
