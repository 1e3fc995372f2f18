//! A list of one backend in the configuration itself.

use super::source::{Listing, Source, Work};

pub(super) struct Fixed(pub(super) String);

impl Source for Fixed {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { Ok(self.0.clone().into()) })
    }
}
