//! The cluster's ACME account: finds it, rolls its key over, or creates it. Also revokes certificates.
//!
//! The ACME library can neither roll over to a given key nor combine a given key with external account binding. So this
//! module signs these requests itself (JWS, RFC 8555, 6.2).

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::header::{CONTENT_TYPE, HeaderMap, LOCATION, USER_AGENT};
use http::{Request, StatusCode};
use instant_acme::{Account, BodyWrapper, Error, HttpClient as _, Key};
use rustls_pki_types::PrivatePkcs8KeyDer;
use scrimp_model::certificate::ManagedCertificate;
use serde_json::{Value, json};

use super::client::{Client, refused};
use super::keys::{Keys, jwk};
use super::order::OrderError;

/// Maximum number of attempts for a request whose nonce the CA rejects.
const NONCES_MAX: usize = 9;

/// The key ID and HMAC key that tie the ACME account to a customer of the CA (external account binding, RFC 8555,
/// 7.3.4). Parsed from the two values separated by whitespace, the key in base64url.
#[derive(Clone, PartialEq, Eq)]
pub struct Binding {
    id: String,
    key: Vec<u8>,
}

impl fmt::Debug for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Binding({:?}, MASKED)", self.id)
    }
}

impl FromStr for Binding {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected two lines: the key ID and the HMAC key, as the CA shows them";
        let mut words = text.split_whitespace();
        let (Some(id), Some(key), None) = (words.next(), words.next(), words.next()) else { return Err(EXPECTED) };

        let key = BASE64_URL_SAFE_NO_PAD.decode(key.trim_end_matches('=')).map_err(|_| EXPECTED)?;
        Ok(Self { id: id.to_owned(), key })
    }
}

/// Opens the ACME account, and creates it if necessary. An account that still uses one of the `old` keys is rolled over
/// to `keys`, and keeps its URL.
pub(super) async fn open(
    client: Client,
    directory: &str,
    keys: &Keys,
    old: &[Arc<Keys>],
    binding: Option<&Binding>,
) -> Result<Account, Error> {
    let http = Box::new(client.clone());
    if old.is_empty() && binding.is_none() {
        let key = keys.account();
        let key = (Key::from_pkcs8_der(key.clone_key())?, key.into());
        let account = Account::builder_with_http(http).create_from_key(key, directory.to_owned()).await;
        return account.map(|(account, _)| account);
    }

    let urls = client.get(directory).await.ok_or_else(|| protocol_error("cannot read the directory of the CA"))?;
    let api = AccountApi { client, urls };
    let id = match api.find(keys).await? {
        Some(id) => id,
        None => match api.move_from(old, keys).await? {
            Some(id) => id,
            None => api.create(keys, binding).await?,
        },
    };

    Account::builder_with_http(http).from_parts(id, keys.account(), directory.to_owned()).await
}

/// Revokes a certificate (RFC 8555, 7.6). The request is signed with the certificate's own key, so it works even if an
/// attacker has taken over the account. Succeeds if the certificate is already revoked.
pub(super) async fn revoke(
    client: Client,
    directory: &str,
    certificate: &ManagedCertificate,
) -> Result<(), OrderError> {
    /// The reason code `keyCompromise` (RFC 5280, 5.3.1). Browsers distribute such revocations first.
    const KEY_COMPROMISE: u8 = 1;

    let urls = client.get(directory).await.ok_or_else(|| OrderError::new("cannot read the directory of the CA"))?;
    let leaf = certificate.chain.first().ok_or_else(|| OrderError::new("its chain is empty"))?;
    let payload = json!({ "certificate": BASE64_URL_SAFE_NO_PAD.encode(leaf), "reason": KEY_COMPROMISE });

    let api = AccountApi { client, urls };
    let signer = json!({ "jwk": jwk(&certificate.key) });
    let Err(error) = api.post("revokeCert", &certificate.key, &signer, &payload).await else { return Ok(()) };

    match refused(&error) {
        Some(refused) if refused.kind == "alreadyRevoked" => Ok(()),
        Some(_) => Err(OrderError::of_request(&error)),
        None => Err(OrderError::new(format!("the CA does not respond: {error}"))),
    }
}

/// A client for the account endpoints of one CA.
struct AccountApi {
    client: Client,
    /// The CA's ACME directory.
    urls: Value,
}

impl AccountApi {
    fn url(&self, name: &str) -> Result<&str, Error> {
        self.urls[name].as_str().ok_or_else(|| protocol_error("the directory of the CA is incomplete"))
    }

    /// Returns the URL of the account that uses these keys, or `None` if the CA has no such account.
    async fn find(&self, keys: &Keys) -> Result<Option<String>, Error> {
        match self.register(keys, &json!({ "onlyReturnExisting": true })).await {
            Ok(id) => Ok(Some(id)),
            Err(error) if refused(&error).is_some_and(|refused| refused.kind == "accountDoesNotExist") => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn create(&self, keys: &Keys, binding: Option<&Binding>) -> Result<String, Error> {
        let mut payload = json!({ "termsOfServiceAgreed": true });
        if let Some(binding) = binding {
            let header = json!({ "alg": "HS256", "kid": binding.id, "url": self.url("newAccount")? });
            let key = hmac::Key::new(hmac::HMAC_SHA256, &binding.key);
            let sign = |text: &[u8]| Ok(hmac::sign(&key, text).as_ref().to_vec());
            payload["externalAccountBinding"] = signed(&header, &jwk(&keys.account()), sign)?;
        }

        self.register(keys, &payload).await
    }

    async fn register(&self, keys: &Keys, payload: &Value) -> Result<String, Error> {
        let key = keys.account();
        let headers = self.post("newAccount", &key, &json!({ "jwk": jwk(&key) }), payload).await?;
        let id = headers.get(LOCATION).and_then(|id| id.to_str().ok());
        id.map(str::to_owned).ok_or_else(|| protocol_error("the CA returned no account URL"))
    }

    /// Moves the account of an old key to the new one (key rollover, RFC 8555, 7.3.5). Returns `None` if no old key has
    /// an account.
    async fn move_from(&self, old: &[Arc<Keys>], new: &Keys) -> Result<Option<String>, Error> {
        for keys in old {
            let Some(id) = self.find(keys).await? else { continue };

            let old_key = keys.account();
            let new_key = new.account();
            let header = json!({ "alg": "ES256", "jwk": jwk(&new_key), "url": self.url("keyChange")? });
            let change = signed(&header, &json!({ "account": id, "oldKey": jwk(&old_key) }), signer_for(&new_key))?;
            if let Err(error) = self.post("keyChange", &old_key, &json!({ "kid": id }), &change).await {
                // The rollover fails if another balancer has done it first, so look for an account with the new key.
                return self.find(new).await?.ok_or(error).map(Some);
            }

            tracing::info!("the account at the CA has the new key");
            return Ok(Some(id));
        }
        Ok(None)
    }

    /// Sends a signed request to the endpoint `name` of the CA's directory, and returns the response headers. `signer`
    /// has the JWS header field (`jwk` or `kid`) that identifies the key.
    async fn post(
        &self,
        name: &str,
        key: &PrivatePkcs8KeyDer<'_>,
        signer: &Value,
        payload: &Value,
    ) -> Result<HeaderMap, Error> {
        let url = self.url(name)?;
        for _ in 0..NONCES_MAX {
            let request =
                Request::head(self.url("newNonce")?).header(USER_AGENT, "scrimp").body(BodyWrapper::default())?;
            let response = self.client.request(request).await?;
            let nonce = response.parts.headers.get("replay-nonce").and_then(|nonce| nonce.to_str().ok());
            let nonce = nonce.ok_or_else(|| protocol_error("the CA gives no nonce"))?;

            let mut header = json!({ "alg": "ES256", "url": url, "nonce": nonce });
            for (field, value) in signer.as_object().into_iter().flatten() {
                header[field] = value.clone();
            }

            let body = signed(&header, payload, signer_for(key))?.to_string();
            let request = Request::post(url).header(USER_AGENT, "scrimp").header(CONTENT_TYPE, "application/jose+json");
            let response = self.client.request(request.body(BodyWrapper::from(body.into_bytes()))?).await?;

            // Status 400 can only mean `badNonce`, which is retried: `Client` turns all other error responses into an
            // `Err`.
            if response.parts.status != StatusCode::BAD_REQUEST {
                return Ok(response.parts.headers);
            }
        }

        Err(protocol_error("the CA accepts no nonce"))
    }
}

fn protocol_error(what: &'static str) -> Error {
    Error::Other(what.into())
}

/// Returns a function that signs bytes with `key` (ES256).
fn signer_for(key: &PrivatePkcs8KeyDer<'_>) -> impl Fn(&[u8]) -> Result<Vec<u8>, Error> {
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key.secret_pkcs8_der());
    move |text| {
        let pair = pair.as_ref().map_err(|_| Error::Crypto)?;
        pair.sign(&SystemRandom::new(), text).map(|signature| signature.as_ref().to_vec()).map_err(|_| Error::Crypto)
    }
}

/// Builds a JWS in the flattened JSON serialization (RFC 7515, 7.2.2).
fn signed(header: &Value, payload: &Value, sign: impl Fn(&[u8]) -> Result<Vec<u8>, Error>) -> Result<Value, Error> {
    let [protected, payload] = [header, payload].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    let signature = BASE64_URL_SAFE_NO_PAD.encode(sign(format!("{protected}.{payload}").as_bytes())?);
    Ok(json!({ "protected": protected, "payload": payload, "signature": signature }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_is_read_as_authorities_show_it() {
        let binding = Binding { id: "kid-1".to_owned(), key: b"secret".to_vec() };
        for text in ["kid-1\nc2VjcmV0\n", "kid-1 c2VjcmV0=="] {
            assert_eq!(text.parse(), Ok(binding.clone()), "{text:?}");
        }

        assert!(
            ["", "kid-1", "kid-1 c2VjcmV0 more", "kid-1 c2Vj*"].iter().all(|text| text.parse::<Binding>().is_err())
        );
        assert_eq!(format!("{binding:?}"), "Binding(\"kid-1\", MASKED)");
    }
}
