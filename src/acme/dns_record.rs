//! The DNS TXT record that authorizes a wildcard certificate outside of the zones of `[lb.dns]`. It identifies the
//! cluster's ACME account, so one record is enough for all renewals.
//!
//! The challenge is `dns-persist-01` (draft-ietf-acme-dns-persist). Until its second draft, the record contained the
//! URL of the account. Later drafts use a hash instead, and a CA announces that with `accountHashPrefix` in its
//! directory.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use scrimp_model::name::Hostname;
use serde_json::Value;

/// A `dns-persist-01` TXT record. `Display` prints its name and value for the user to copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    /// The wildcard's domain, without the leading `*.`.
    domain: Hostname,
    /// The CA's issuer domain name, such as `letsencrypt.org`.
    issuer: String,
    /// The accepted values of the TXT record's `accounturi` parameter: first for the ACME account's current key, then
    /// for its old keys.
    accounts: Vec<String>,
}

impl Record {
    /// Computes the `dns-persist-01` TXT record for a domain from the CA's ACME directory, the account's URL, and the
    /// thumbprints of the account's keys, the current one first. Returns `None` if the directory has no issuer domain
    /// name, or a value cannot be written in a TXT record.
    pub(super) fn new<'k>(
        domain: &Hostname,
        directory: &Value,
        account: &str,
        thumbprints: impl Iterator<Item = &'k str>,
    ) -> Option<Self> {
        let meta = &directory["meta"];
        let is_word =
            |text: &&str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';');
        let issuer = meta["issuerDomainNames"][0].as_str().or_else(|| meta["caaIdentities"][0].as_str());
        let issuer = issuer.filter(is_word)?.to_owned();
        let account = Some(account).filter(is_word)?;

        let accounts = match meta["accountHashPrefix"].as_str() {
            Some(prefix) => {
                let prefix = Some(prefix).filter(is_word)?;
                let name = domain.as_str();
                // The length fits into one byte, because host names have at most 253 bytes.
                let length = u8::try_from(name.len()).ok()?;

                let hash = |thumbprint: &str| {
                    let text = [&[length], name.as_bytes(), thumbprint.as_bytes(), account.as_bytes()].concat();
                    format!("{prefix}sha-256/{}", BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, &text)))
                };
                thumbprints.map(hash).collect()
            }
            None => vec![account.to_owned()],
        };

        Some(Self { domain: domain.clone(), issuer, accounts })
    }

    /// Returns the name of the record.
    pub(super) fn name(&self) -> String {
        format!("_validation-persist.{}", self.domain)
    }

    /// Whether the record is among `texts`, the TXT values at its DNS name. Extra spaces, unknown parameters and
    /// `policy=WILDCARD` are accepted.
    pub(super) fn is_in(&self, texts: &[String]) -> bool {
        texts.iter().any(|text| {
            let mut parts = text.split(';').map(str::trim);
            let is_issuer = parts.next() == Some(&self.issuer);
            let parameters: Vec<(&str, &str)> =
                parts.filter_map(|part| part.split_once('=')).map(|(key, value)| (key.trim(), value.trim())).collect();
            let value = |wanted: &str| {
                parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(wanted)).map_or("", |(_, value)| value)
            };

            let is_account = self.accounts.iter().any(|account| account == value("accounturi"));
            is_issuer && is_account && value("policy").eq_ignore_ascii_case("wildcard")
        })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let account = self.accounts.first().map_or("", String::as_str);
        // Print the value without spaces, so that line wrapping cannot split what the user has to copy.
        write!(f, "{} to {};accounturi={account};policy=wildcard", self.name(), self.issuer)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ACCOUNT: &str = "https://ca.example/acct/123";
    const THUMBPRINT: &str = "NzbLsXh8uDCcd-6MNwXF4W_7noWXFZAfHkxZsRGC9Xs";

    fn record(meta: &Value, thumbprints: &[&str]) -> Option<Record> {
        let domain = "example.com".parse().unwrap();
        Record::new(&domain, &json!({ "meta": meta }), ACCOUNT, thumbprints.iter().copied())
    }

    #[test]
    fn record_has_the_hash_of_the_draft() {
        let meta = json!({
            "caaIdentities": ["other.example"],
            "issuerDomainNames": ["authority.example"],
            "accountHashPrefix": "https://ca.example/account-hash/",
        });
        let hashed = "https://ca.example/account-hash/sha-256/5SQm7n6tPh2-PlLbCKGnViTXX5z19SCN4cPGQHSk-kw";
        let value = format!("authority.example;accounturi={hashed};policy=wildcard");
        let shown = record(&meta, &[THUMBPRINT]).unwrap().to_string();
        assert_eq!(shown, format!("_validation-persist.example.com to {value}"));

        let later = record(&meta, &["new", THUMBPRINT]).unwrap();
        assert!(!later.to_string().contains(hashed) && later.is_in(&[value]), "the old record is good after a new key");
    }

    #[test]
    fn record_is_found_however_it_is_written() {
        let record = record(&json!({ "caaIdentities": ["ca.example"] }), &[THUMBPRINT]).unwrap();
        let shown = record.to_string();
        let (_, value) = shown.split_once(" to ").unwrap();

        for good in
            [value, "ca.example ; policy = Wildcard; persistUntil=4102444800; accountURI=https://ca.example/acct/123"]
        {
            assert!(record.is_in(&["v=spf1 -all".to_owned(), good.to_owned()]), "{good}");
        }

        for bad in [
            "",
            "ca.example",
            "ca.example;accounturi=https://ca.example/acct/123",
            "ca.example;accounturi=https://ca.example/acct/1;policy=wildcard",
            "other.example;accounturi=https://ca.example/acct/123;policy=wildcard",
        ] {
            assert!(!record.is_in(&[bad.to_owned()]), "{bad}");
        }

        assert_eq!(self::record(&json!({ "caaIdentities": ["ca.example;x"] }), &[]), None);
        assert_eq!(self::record(&json!({}), &[]), None);
    }
}
