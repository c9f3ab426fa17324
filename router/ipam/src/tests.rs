//! Scenarios, random faults and models for the allocator. Most run in a small simulated network.

mod bootstrap;
mod churn;
mod faults;
mod forgery;
mod listed;
mod membership;
mod model;
mod records;
mod restart;
mod ring_model;
mod space;
mod world;
