//! A service discovery source that always returns one backend, whose address is written in the configuration.

use super::provider::{Listing, Provider, Work};

pub(super) struct Fixed(pub(super) String);

impl Provider for Fixed {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { Ok(self.0.clone().into()) })
    }
}
