//! The progress bar of the demo.

use indicatif::{ProgressBar, ProgressStyle};

pub(super) fn new_progress_bar(length: u64) -> ProgressBar {
    let template =
        if cfg!(debug_assertions) { "{bar:40} {pos}/{len}" } else { "{bar:40} {pos}/{len}, {per_sec}" };
    let style = ProgressStyle::with_template(template);
    let bar = ProgressBar::new(length);
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar
}

/// Prints a line, above the progress bar if it is visible.
pub(super) fn print_above_bar(bar: &ProgressBar, line: &str) {
    if bar.is_hidden() {
        println!("{line}");
    } else {
        bar.println(line);
    }
}
