//! `scrimp migrate` never opens what the old server protected.
