//! Who can reach an application, and which addresses a balancer connects to.
