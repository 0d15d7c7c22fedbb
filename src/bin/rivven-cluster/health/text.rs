//! Renders the output of `health`, the *view*, as lines of at most 100 characters, or fewer on a narrow terminal.
//!
//! A [`Survey`] is what the members have reported, and a [`Finding`] is a problem or a note that follows from it.

use std::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::node::Part;
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::problems::{Finding, Severity};
use super::survey::{MemberState, PartitionCounts, Survey, disk_used_percent};
use crate::plural::counted;

/// Limits for the width of the view, in characters.
const VIEW_WIDTH_MAX: usize = 100;
const VIEW_WIDTH_MIN: usize = 40;
const COLUMN_TITLES: [&str; 11] =
    ["node", "role", "address", "state", "release", "lag", "leading", "disk", "req/s", "p99", "can stop"];
/// Index in [`COLUMN_TITLES`] of the column that is truncated if the table is too wide.
const ADDRESS_COLUMN: usize = 2;
const ADDRESS_WIDTH_MIN: usize = 8;
/// Indexes in [`COLUMN_TITLES`] of the columns with numbers: `node`, and `lag` to `p99`.
const RIGHT_ALIGNED_COLUMNS: [usize; 6] = [0, 5, 6, 7, 8, 9];
const COLUMN_GAP: &str = "  ";
const UNKNOWN_CELL: &str = "-";
/// Indentation of continuation lines.
pub const INDENT: &str = "  ";
/// Indentation that aligns continuation lines with the text after `next: `.
const NEXT_STEP_INDENT: &str = "        ";

/// Returns the width of the view: that of the terminal within the limits, or the maximum if it is unknown.
pub fn view_width() -> usize {
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 => usize::from(size.ws_col).clamp(VIEW_WIDTH_MIN, VIEW_WIDTH_MAX),
        Ok(_) | Err(_) => VIEW_WIDTH_MAX,
    }
}

/// Returns the whole view. Its last line says whether the cluster is healthy.
pub fn report_lines(survey: &Survey, findings: &[Finding]) -> Vec<String> {
    let mut lines = overview(survey);
    lines.extend(findings.iter().flat_map(finding_lines));
    lines.extend(verdict(survey));
    lines
}

/// Returns the headline and the table, and an empty line after each.
pub fn overview(survey: &Survey) -> Vec<String> {
    let Ok(health) = &survey.health else {
        return vec![format!("cluster {}: no member answers", survey.cluster), String::new()];
    };
    let mut lines = wrap(&format!("cluster {}: {}", survey.cluster, headline(health)), INDENT);
    lines.push(String::new());
    lines.extend(table_lines(health));
    lines.push(String::new());
    lines
}

/// Returns the lines of a finding, followed by an empty line.
pub fn finding_lines(finding: &Finding) -> Vec<String> {
    let label = match finding.severity {
        Severity::Problem => "PROBLEM",
        Severity::Note => "NOTE",
    };
    let mut lines = wrap(&format!("{label} {}: {}", finding.kind, finding.message), INDENT);
    let next_step_line = format!("{INDENT}next: {}", finding.next);
    lines.extend(wrap(&next_step_line, NEXT_STEP_INDENT));
    lines.push(String::new());
    lines
}

/// Returns the closing lines: the unhealthy partitions, the tolerated failures, and whether the cluster is healthy.
pub fn verdict(survey: &Survey) -> Vec<String> {
    let Ok(health) = &survey.health else { return vec!["healthy: no".to_owned()] };
    let mut lines = Vec::new();
    let ClusterHealth { leaderless: leaderless_count, under_replicated: under_replicated_count, .. } =
        *health;
    if leaderless_count > 0 || under_replicated_count > 0 {
        let is_any_in_too_few_racks = !health.crowded.is_empty();
        let racks_suffix = if is_any_in_too_few_racks { ", or in too few racks" } else { "" };
        let partitions_line = format!(
            "partitions: {leaderless_count} without a leader, {under_replicated_count} with replicas out of sync or missing{racks_suffix}"
        );
        lines.extend(wrap(&partitions_line, INDENT));
    }
    let mut tolerance_line = format!("tolerates: {}", counted(health.tolerated_failures, "failure"));
    // Only the first member that cannot stop is named. Without a leader, no member can stop, so none is named.
    if health.leader.is_some() {
        for member in &health.members {
            if let Some(obstacle) = &member.stop_obstacle {
                tolerance_line += &format!("; node {} cannot stop, because {obstacle}", member.node);
                break;
            }
        }
    }
    lines.extend(wrap(&tolerance_line, INDENT));
    lines.push(format!("healthy: {}", yes_or_no(health.is_healthy())));
    lines
}

fn headline(health: &ClusterHealth) -> String {
    let mut facts = vec![describe_leadership(health)];
    let learner_count = health.members.iter().filter(|member| member.part == Part::Learner).count();
    facts.push(counted(health.members.len() - learner_count, "voter"));
    if learner_count > 0 {
        facts.push(counted(learner_count, "learner"));
    }
    if let Some(metadata) = &health.metadata
        && metadata.partitions() > 0
    {
        facts.push(counted(metadata.topics().count(), "topic"));
        facts.push(counted(metadata.partitions(), "partition"));
    }
    facts.join(", ")
}

/// Says which node leads.
pub fn describe_leadership(health: &ClusterHealth) -> String {
    let Some(leader) = health.members.iter().find(|member| Some(member.node) == health.leader) else {
        return "no leader".to_owned();
    };
    match leader.status.as_ref().and_then(|status| status.raft.as_ref()) {
        Some(raft) => format!("node {} leads in term {}", leader.node, raft.term),
        None => format!("node {} leads", leader.node),
    }
}

fn table_lines(health: &ClusterHealth) -> Vec<String> {
    let mut rows = vec![COLUMN_TITLES.map(str::to_owned)];
    rows.extend(health.members.iter().map(|member| member_cells(health, member)));
    let mut widths: [usize; COLUMN_TITLES.len()] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let table_width = widths.iter().sum::<usize>() + COLUMN_GAP.len() * (widths.len() - 1);
    let excess_width = table_width.saturating_sub(view_width());
    widths[ADDRESS_COLUMN] = widths[ADDRESS_COLUMN].saturating_sub(excess_width).max(ADDRESS_WIDTH_MIN);
    rows.iter().map(|row| format_row(row, &widths)).collect()
}

/// Truncates or pads each cell to the width of its column, and joins the cells.
fn format_row(cells: &[String], widths: &[usize]) -> String {
    let mut padded_cells = Vec::new();
    for (column, &width) in widths.iter().enumerate() {
        let cell = truncate_to_width(&cells[column], width);
        if RIGHT_ALIGNED_COLUMNS.contains(&column) {
            padded_cells.push(format!("{cell:>width$}"));
        } else {
            padded_cells.push(format!("{cell:<width$}"));
        }
    }
    padded_cells.join(COLUMN_GAP).trim_end().to_owned()
}

fn member_cells(health: &ClusterHealth, member: &MemberHealth) -> [String; COLUMN_TITLES.len()] {
    let or_unknown = |cell: Option<String>| cell.unwrap_or_else(|| UNKNOWN_CELL.to_owned());
    // The *vitals* are the member's runtime metrics.
    let vitals = member.vitals();
    let release = match vitals {
        Some(vitals) => Some(escape_control_characters(&vitals.release)),
        // A node of an earlier release answers without vitals.
        None if member.status.is_some() => Some("earlier".to_owned()),
        None => None,
    };
    let slowest_p99 = vitals.and_then(|vitals| {
        [vitals.commit_p99, vitals.read_p99, vitals.produce_p99].into_iter().flatten().max()
    });
    let is_leader = health.leader == Some(member.node);
    // The number of partitions that the member leads, out of those of which it has a replica.
    let leading_cell = PartitionCounts::of(health, member.node)
        .map(|counts| format!("{}/{}", counts.leads, counts.replicas));
    [
        member.node.to_string(),
        crate::members::describe_role(member.part, is_leader).to_owned(),
        escape_control_characters(member.address.as_ref().map_or("unknown", PeerName::as_str)),
        MemberState::of(health, member).name().to_owned(),
        or_unknown(release),
        or_unknown(member.lag.map(short_number)),
        or_unknown(leading_cell),
        or_unknown(vitals.and_then(disk_used_percent).map(|percent| format!("{percent}%"))),
        or_unknown(vitals.map(|vitals| short_number(vitals.requests_per_second))),
        or_unknown(slowest_p99.map(short_duration)),
        yes_or_no(member.stop_obstacle.is_none()).to_owned(),
    ]
}

fn short_number(number: u64) -> String {
    match number {
        ..10_000 => number.to_string(),
        10_000..10_000_000 => format!("{}k", number / 1000),
        10_000_000.. => format!("{}M", number / 1_000_000),
    }
}

/// Formats a duration in tenths of a millisecond below 10 ms, in milliseconds below 10 s, and otherwise in seconds.
fn short_duration(duration: Duration) -> String {
    let tenths_of_ms = duration.as_micros().div_ceil(100);
    match tenths_of_ms {
        ..100 => format!("{}.{}ms", tenths_of_ms / 10, tenths_of_ms % 10),
        100..100_000 => format!("{}ms", tenths_of_ms / 10),
        100_000.. => format!("{}s", duration.as_secs()),
    }
}

fn yes_or_no(is_true: bool) -> &'static str {
    if is_true { "yes" } else { "no" }
}

/// Shortens a text to `width` characters, of which the last is then an ellipsis.
pub fn truncate_to_width(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

/// Escapes control characters, which a peer or a user could have put into a name.
pub fn escape_control_characters(text: &str) -> String {
    let escape = |character: char| {
        if character.is_control() { character.escape_debug().to_string() } else { character.into() }
    };
    text.chars().map(escape).collect()
}

/// Breaks a text into lines, and indents all but the first. A command in backquotes stays on one line if it can.
pub fn wrap(text: &str, indent: &str) -> Vec<String> {
    wrap_at(view_width(), text, indent)
}

fn wrap_at(width: usize, text: &str, indent: &str) -> Vec<String> {
    let mut remaining_chars: Vec<char> = escape_control_characters(text).chars().collect();
    let mut lines = Vec::new();
    while remaining_chars.len() > width {
        let (line, rest) = remaining_chars.split_at(break_position(&remaining_chars, indent.len(), width));
        lines.push(line.iter().collect());
        let trimmed_rest = rest.iter().copied().skip_while(|character| *character == ' ');
        remaining_chars = indent.chars().chain(trimmed_rest).collect();
    }
    lines.push(remaining_chars.into_iter().collect());
    lines
}

/// Returns where to break a line that is longer than `width`: at the last space outside backquotes, or else at the last
/// space, or else at `width`. Spaces of the indentation do not count.
fn break_position(line: &[char], indent_width: usize, width: usize) -> usize {
    let is_inside_backquotes = |position: usize| {
        let backquote_count = line[..position].iter().filter(|character| **character == '`').count();
        backquote_count % 2 == 1
    };
    let spaces: Vec<usize> = (indent_width + 1..=width).filter(|position| line[*position] == ' ').collect();
    let last_unquoted_space = spaces.iter().rfind(|position| !is_inside_backquotes(**position));
    if let Some(&position) = last_unquoted_space {
        return position;
    }
    spaces.last().copied().unwrap_or(width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_keeps_a_command_together_and_escapes_control_characters() {
        let first = "x".repeat(90);
        let lines = wrap_at(100, &format!("{first} `member cancel 4` \x1b[2J"), INDENT);
        assert_eq!(lines, [&first, "  `member cancel 4` \\u{1b}[2J"]);
        let lengths: Vec<usize> =
            wrap_at(100, &"ü".repeat(250), INDENT).iter().map(|line| line.chars().count()).collect();
        assert_eq!(lengths, [100, 100, 54]);
    }

    #[test]
    fn figures_have_at_most_six_characters() {
        assert_eq!([9_999, 250_000, 31_000_000].map(short_number), ["9999", "250k", "31M"]);
        let times = [40, 2_560, 9_999_000, 12_000_000].map(Duration::from_micros);
        assert_eq!(times.map(short_duration), ["0.1ms", "2.6ms", "9999ms", "12s"]);
    }
}
