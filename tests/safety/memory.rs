//! The memory that clients can make a balancer hold.
