//! A cluster that starts again without its seeds.
