//! Interim responses (1xx), such as `103 Early Hints` and `102 Processing`. Both HTTP versions use this.

use tokio::time::Instant;

use crate::forward::attempt::{Attempt, AttemptError};
use crate::forward::downstream::Downstream;
use crate::forward::progress::Progress;
use crate::http::head::ResponseHead;

/// How many bytes of interim responses are forwarded for one request: as many as a final head may have. Further ones
/// are dropped, because they would pile up for an HTTP/2 client that does not read.
const FORWARDED_BYTES_MAX: u32 = 64 * 1024;

/// Bytes of memory that an interim response uses while it waits to be sent, in addition to its headers.
const OVERHEAD_BYTES: usize = 256;

/// The interim responses to one request.
#[derive(Default)]
pub(crate) struct Interims {
    /// How many interim responses have arrived. If this counter overflows, the request to the backend fails, which
    /// stops a flood. A backend that sends one each second needs 18 hours for that.
    count: u16,
    bytes: u32,
}

impl Interims {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Forwards or drops an interim response. It shows that the backend is alive, so the timeout for the final response
    /// restarts.
    ///
    /// # Errors
    /// Fails if the backend has sent more than 65,535 interim responses.
    pub(crate) fn forward<F: Downstream + ?Sized>(
        &mut self,
        head: &ResponseHead<'_, '_>,
        attempt: &Attempt<'_>,
        progress: &mut Progress,
        downstream: &mut F,
    ) -> Result<(), AttemptError> {
        self.count =
            self.count.checked_add(1).ok_or(AttemptError::InvalidResponse("its interim responses do not end"))?;

        let bytes =
            OVERHEAD_BYTES + head.fields.iter().map(|field| field.name.len() + field.value.len()).sum::<usize>();
        self.bytes = self.bytes.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        if self.bytes <= FORWARDED_BYTES_MAX || (head.status == 100 && downstream.awaits_continue()) {
            downstream.send_interim(head);
        }

        progress.record_backend_activity();
        attempt.lease.backend().load.record_success(Instant::now().into());
        Ok(())
    }
}
