//! Code shared by the clients of the cloud providers' floating IP APIs: pagination, ids and suggested fixes.

use serde::de::DeserializeOwned;

use super::MachineId;
use crate::api::Api;
use crate::json_api::JsonApi;
use crate::{ErrorKind, ProviderError};

/// The suggested fix that the user gets when the API for a floating address rejects a request.
pub(super) const REJECTION_FIX: &str =
    "check [lb.floating-ip], and that the address and this machine are in the same project and region";

/// The effect of the provider's asynchronous action, for error messages.
pub(super) const MOVED: &str = "moved the address";

/// Maximum number of pages to read from a paginated API response. That is enough for at least 2,000 machines.
pub(super) const PAGES_MAX: u32 = 40;

/// Reads all pages of a list. `split` returns the items of a page, and whether another page follows. Links to the next
/// page are not followed, so that the token goes to no other server.
pub(super) async fn list<P: DeserializeOwned, T>(
    json: &JsonApi,
    path: &str,
    page_size: u32,
    split: impl Fn(P) -> (Vec<T>, bool),
) -> Result<Vec<T>, ProviderError> {
    let mut items = Vec::new();
    for page in 1..=PAGES_MAX {
        let reply = json.get(&format!("{path}?page={page}&per_page={page_size}")).await?;
        let (page_items, has_more) = split(reply.parse()?);
        items.extend(page_items);
        if !has_more {
            return Ok(items);
        }
    }

    Err(too_many_pages(&json.api))
}

pub(super) fn too_many_pages(api: &Api) -> ProviderError {
    api.error(ErrorKind::Refused, &format!("has a list of more than {PAGES_MAX} pages"))
        .with_fix("move the balancers into a project of their own")
}

/// Returns the id of a machine at a provider whose ids are numbers.
pub(super) fn numeric_id(machine: &MachineId) -> Result<u64, ProviderError> {
    let error = |_| ProviderError::new(ErrorKind::Refused, format!("{} is not the id of a server", machine.0));
    machine.0.parse().map_err(error)
}
