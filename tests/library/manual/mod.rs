//! Checks the manual against the product.

mod errors;
mod links;
mod names;
