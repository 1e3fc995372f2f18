//! Brings the machines of a site to one release, all or nothing. This module does no I/O.
