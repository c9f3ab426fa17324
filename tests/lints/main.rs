//! Lints that read the source and the manifests, and run none of the product. `make check` runs
//! them.

mod architecture;
mod layers;
mod problems;
mod width;
