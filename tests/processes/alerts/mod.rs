//! The alert rules and the dashboard, evaluated by a real Prometheus if this host has one.

mod conditions;
mod dashboard;
mod outages;
mod procedures;
mod prometheus;
