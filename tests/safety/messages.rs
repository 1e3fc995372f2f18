//! Requests and responses that are unusual but valid, and the headers that a balancer sets.
