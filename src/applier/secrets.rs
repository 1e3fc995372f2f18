//! Hides the values of variables in the output of a job. This module does no I/O.
//!
//! scrimp prints no value itself, but a migration or a program may.

use scrimp_model::name::SiteName;
use scrimp_model::redact;

/// The shortest value that is hidden. To hide a value like `1` or `on` would garble each message, and so reveal it.
const BYTES_MIN: usize = 4;

/// The text in place of a value.
const MASK: &str = "***";

/// The texts that must not leave the machine.
#[derive(Default)]
pub(crate) struct Secrets(Vec<String>);

impl Secrets {
    /// Hides each line of `values`, and the password of one that is a URL. The name of the site is public.
    pub(crate) fn new(values: &[String], site: &SiteName) -> Self {
        let lines = values.iter().flat_map(|value| value.split(['\n', '\r'])).map(str::trim);
        let texts = lines.flat_map(|line| [Some(line), password_of(line)]).flatten();
        Self(texts.filter(|text| text.len() >= BYTES_MIN && *text != site.as_str()).map(str::to_owned).collect())
    }

    /// Returns `line` without the secrets, even where they overlap.
    pub(crate) fn hide(&self, line: &str) -> String {
        let mut is_secret = vec![false; line.len()];
        for (start, found) in self.0.iter().flat_map(|secret| line.match_indices(secret.as_str())) {
            is_secret[start..start + found.len()].fill(true);
        }

        let mut hidden = String::new();
        for (at, character) in line.char_indices() {
            if !is_secret[at] {
                hidden.push(character);
            } else if at == 0 || !is_secret[at - 1] {
                hidden.push_str(MASK);
            }
        }
        redact::urls_in(&hidden)
    }
}

fn password_of(url: &str) -> Option<&str> {
    Some(url.split_once("://")?.1.rsplit_once('@')?.0.split_once(':')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_hidden_in_all_their_parts() {
        let values = ["abcdé", "cdéfg", "first\nsecond", "postgres://ada:hunter2@db/shop", "1", "shop"];
        let secrets = Secrets::new(&values.map(str::to_owned), &"shop".parse().unwrap());

        assert_eq!(secrets.hide("<abcdéfg> second"), "<***> ***");
        assert_eq!(
            secrets.hide("wrong password hunter2 in postgres://ada:hunter2@db/shop"),
            "wrong password *** in ***"
        );
        assert_eq!(secrets.hide("shop: status 1"), "shop: status 1");
    }
}
