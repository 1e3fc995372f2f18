//! Drains and restarts while connections stay open.
