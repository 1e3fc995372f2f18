//! Applications that are busy, and requests that must run only once.
