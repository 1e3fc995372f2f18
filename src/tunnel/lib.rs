//! The tunnel: TLS connections that a backend dials to each balancer, and over which the balancer reaches its applications.
