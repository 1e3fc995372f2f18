//! Reads and verifies what deployers have signed. This module does no I/O.
