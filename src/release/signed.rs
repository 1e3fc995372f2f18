//! Reads and verifies what deployers have signed. This module does no I/O.
//!
//! | to | use |
//! |---|---|
//! | start a cluster's list of deployers | [`Deployers::parse`], then [`Chain::found`] |
//! | store or send the lists | [`Chain::stored`], which is JSON with serde |
//! | trust stored or received lists | [`StoredChain::verify`] with the anchor; later [`Chain::update`] |
//! | serve `scrimp publish` | [`read_request`]; for [`Request::Ask`], write [`reply`] to standard output |
//! | trust a stored or received parcel | [`Verifier`], or [`Verified::from_parcel`] if it is in memory |
//! | check a parcel again after a new list | [`Verified::check`] |
//!
//! A header is parsed only after its signature is verified. Only a [`Verified`] gives access to it, and that type has
//! no other constructor and no `Deserialize`. The archive of [`Code`] stays in the caller's file, so the caller must
//! verify a copy that no other user can change.
//!
//! # Headers
//!
//! A header is UTF-8. Its first line has the format and its version, the others are `KEY VALUE`, and an empty line ends
//! it. Lines end with LF. A value is not empty, and has no control character but the tab. Only `keep` may repeat.
//!
//! A reader skips an unknown key that begins with `x-`, and refuses any other. So a later script can add a remark for
//! all versions of scrimp, or a condition that no older version ignores.
//!
//! # Parcels
//!
//! A parcel is a header that begins with `scrimp-parcel 1`, and a payload. Its address is the [`Digest`] of both. Its
//! [`Signature`] is detached, and made by `ssh-keygen -Y sign -n scrimp-parcel`. A `time` has seconds since 1970.
//!
//! | `kind` | other keys | payload |
//! |---|---|---|
//! | `code` | `cluster site time commit machines site-file`, perhaps `migrate deadline tree needs-variables` | a tar.gz |
//! | `machines` | `cluster site time machines` | none |
//! | `variables` | `cluster site time nonce` | the file `SITE.env`, unchanged |
//! | `deletion` | `cluster site time` | none |
//! | `deployers`, the first | `number time nonce` | public keys, as in `authorized_keys` |
//! | `deployers`, a later one | `cluster number time previous`, any number of `keep` | the same |
//!
//! The nonce of variables is random. Without it, a machine that knows only the digest could test guesses of a password.
//!
//! `machines` repeats that key of the code. It proves to a machine that it must remove the site, and shows it no code.
//! `tree` is Git's id of the files in an archive whose bytes differ with each build. `needs-variables true` keeps a
//! balancer from running the code without any, and so with the defaults of its secrets.
//!
//! # Deployers
//!
//! The first list has no signature, and its digest is the cluster's id. Each later list names the digest of the
//! previous one, and is signed by a key of that one. A machine's *anchor* is the digest of any list. A parcel is valid
//! if its signer is in the newest list, or if its signer is in an earlier list and the newest one keeps its digest.
//!
//! # The protocol of `scrimp publish`
//!
//! The script `deploy/examples/deploy` calls the command twice, without arguments. Standard input has a header that
//! begins with `scrimp-publish 1`, then parts, and then the line `end`. A part is the line `NAME SIGNATURE-BYTES
//! PARCEL-BYTES`, the signature, and the parcel.
//!
//! | `action` | other keys | parts, in this order |
//! |---|---|---|
//! | `ask` | perhaps `site`, `machines`, `deadline` and `watch`, so that a mistake shows before the build | none |
//! | `deploy` | `site`, perhaps `watch` | perhaps `variables`, `first-variables` or `local-variables`; `machines`; `code` |
//! | `env` | `site`, perhaps `watch` | `variables` |
//! | `delete` | `site` | `deletion` |
//! | `deployers` | | `deployers` |
//!
//! `local-variables` is the bare file, with a signature of 0 bytes. The first call is `ask`, and gets this reply:
//!
//! ```text
//! scrimp-reply 1
//! cluster DIGEST
//! released yes          or no, if the site has no release
//! variables yes         if that release has some
//! number 3              of the newest list
//! newest DIGEST         of that list
//! keep DIGEST           for each parcel that must stay valid
//! about TEXT            what those parcels are, for the user
//! end
//! ```
//!
//! The script signs only digests and a small number from it, and skips unknown lines. It shows the output of the second
//! call to the user, and ends with its status.
//!
//! [`Digest`]: crate::digest::Digest

mod chain;
mod deployers;
mod header;
mod parcel;
mod publish;
mod signature;
#[cfg(test)]
mod tests;
mod verifier;

pub use chain::{CHAIN_BYTES_MAX, Chain, ChainError, KEEPS_MAX, StoredChain};
pub use deployers::{Deployer, Deployers, InvalidDeployers};
pub use header::InvalidHeader;
pub use parcel::{Code, Content, DEADLINE_MAX, Deletion, Machines, Secret, StoredMachines, Variables};
pub use publish::{DeployVariables, Keeps, Request, RequestError, read_request, reply};
pub use signature::{InvalidSignature, Signature};
pub use verifier::{PARCEL_BYTES_MAX, Refusal, Verified, Verifier};
