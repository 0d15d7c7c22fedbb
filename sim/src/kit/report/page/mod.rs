//! Writes a [`Picture`], the timeline of a run, as one HTML file without external resources.
//!
//! The data are in the page as JSON columns, because a hundred thousand separate objects would take ten times as long
//! to read. A picture *numbers* all events of the run, but keeps only the latest ones, which the page *indexes* from 0. Arrows
//! from dropped events are left out. Each distinct text is written only once.

use rivven_cluster::sorted_map::SortedMap;
use serde::Serialize;

use super::node_view::Role;
use super::picture::{Arrow, ArrowEnd, Event, FaultBand, Lane, Picture, TimedNodeView};
use super::words;
use super::words::EventKind;

const PAGE_TEMPLATE: &str = include_str!("page.html");
/// A script or style sheet that is inlined into [`PAGE_TEMPLATE`].
struct Asset {
    /// The text in the template that `contents` replaces.
    placeholder: &'static str,
    contents: &'static str,
}

/// Creates an [`Asset`] for each script file.
macro_rules! scripts {
    ($($name:literal)*) => {
        &[$(Asset { placeholder: concat!("/*SCRIPT:", $name, "*/"), contents: include_str!($name) },)*]
    };
}

const SCRIPTS: &[Asset] = scripts!(
    "page.js" "data.js" "messages.js" "past.js" "search.js" "theme.js" "view.js" "draw_lanes.js" "draw_events.js"
    "draw_messages.js" "draw_head.js" "draw.js" "panel.js" "actions.js" "link.js" "keys.js" "pointer.js" "main.js"
);
const STYLE: Asset = Asset { placeholder: "/*STYLE*/", contents: include_str!("style.css") };
const DATA_PLACEHOLDER: &str = "/*RUN*/";
/// Version of the data format.
const FORMAT_VERSION: u32 = 1;
/// Approximate limit on the texts of a page, in bytes. Beyond it, each text is truncated.
const TEXT_BYTES_MAX: usize = 10 * 1024 * 1024;
/// A message without an arrival is drawn as in flight if it was sent this shortly before the last event, and else as lost.
const IN_FLIGHT_WINDOW_MICROS: u64 = 500_000;

/// Text above the picture.
#[derive(Clone, Debug, Default)]
pub struct Caption {
    /// Name of the run.
    pub title: String,
    /// Command that replays the run.
    pub command: String,
    /// Lines that summarize the run.
    pub summary_lines: Vec<String>,
    /// The violation, if there is one. It occurred at the last event.
    pub verdict: Option<Verdict>,
}

/// The violation that ended a run, as text.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    /// Name of the violated invariant.
    pub rule: String,
    /// Description of the violation.
    pub text: String,
}

/// Data for the scripts of the page, which read the fields of these types by name. Times are in microseconds.
#[derive(Serialize)]
struct Data<'a> {
    format: u32,
    title: &'a str,
    command: &'a str,
    about: &'a [String],
    verdict: Option<VerdictData<'a>>,
    /// Time of the last event.
    end: u64,
    lanes: Vec<LaneData>,
    /// Names of the kinds of events.
    kinds: &'static [&'static str],
    /// The texts of events and states, without duplicates.
    strings: Vec<&'a str>,
    events: EventColumns,
    messages: MessageColumns,
    faults: Vec<FaultData<'a>>,
    /// One entry for each lane.
    states: Vec<StateColumns>,
}

#[derive(Serialize)]
struct VerdictData<'a> {
    #[serde(flatten)]
    verdict: &'a Verdict,
    /// Index of the event that revealed the violation.
    event: usize,
}

#[derive(Serialize)]
struct LaneData {
    name: String,
    kind: &'static str,
}

/// The events, with one row for each.
#[derive(Default, Serialize)]
struct EventColumns {
    /// Time since the previous event.
    at: Vec<u64>,
    /// Index in [`Data::lanes`].
    lane: Vec<usize>,
    /// Index in [`Data::kinds`].
    kind: Vec<usize>,
    /// Index in [`Data::strings`].
    text: Vec<usize>,
}

/// The arrows of the messages, with one row for each.
#[derive(Default, Serialize)]
struct MessageColumns {
    /// Index of the event that sends the message.
    from: Vec<usize>,
    /// Index of the event at which it arrives, or [`NO_ARRIVAL`](Self::NO_ARRIVAL).
    to: Vec<i64>,
    /// Delivery status: whether it has arrived, was lost or duplicated, or is still in flight.
    fate: Vec<u8>,
    /// Index of the receiver in [`Data::lanes`].
    lane: Vec<usize>,
}

impl MessageColumns {
    const NO_ARRIVAL: i64 = -1;

    // The values of the column `fate`.
    const ARRIVED: u8 = 0;
    const LOST: u8 = 1;
    const DUPLICATED: u8 = 2;
    const IN_FLIGHT: u8 = 3;
}

#[derive(Serialize)]
struct FaultData<'a> {
    kind: &'a str,
    begins: u64,
    /// `None` if the fault is still active at the end of the run.
    ends: Option<u64>,
    /// Indexes of the affected nodes in [`Data::lanes`].
    lanes: Vec<usize>,
    text: &'a str,
}

/// The states of one node: a row for each [`NodeView`](super::NodeView), with the time at which it began.
///
/// A number is -1 if it does not apply.
#[derive(Default, Serialize)]
struct StateColumns {
    at: Vec<u64>,
    role: Vec<u8>,
    term: Vec<i64>,
    leader: Vec<i64>,
    commit: Vec<i64>,
    applied: Vec<i64>,
    /// Leader epoch of the node's first partition.
    epoch: Vec<i64>,
    high_watermark: Vec<i64>,
    /// Index in [`Data::strings`].
    text: Vec<usize>,
}

/// All texts of the page, without duplicates.
#[derive(Default)]
struct StringTable<'a> {
    /// The index of each text in `strings`.
    indexes: SortedMap<&'a str, usize>,
    strings: Vec<&'a str>,
}

impl<'a> StringTable<'a> {
    fn intern(&mut self, text: &'a str) -> usize {
        *self.indexes.entry(text).or_insert_with(|| {
            self.strings.push(text);
            self.strings.len() - 1
        })
    }
}

/// Formats a picture as an HTML page.
#[must_use]
pub fn html(picture: &Picture, caption: &Caption) -> String {
    let text_bytes: usize = picture.events.iter().map(|event| event.text.len()).sum();
    let picture = if text_bytes > TEXT_BYTES_MAX { &with_truncated_texts(picture) } else { picture };
    let json = serde_json::to_string(&page_data(picture, caption)).expect("the data are numbers and texts");
    // Escape the two sequences that could end the `<script>` element around the data, or change how it is parsed.
    let json = json.replace("</", "<\\/").replace("<!--", "<\\u0021--");
    let mut page = PAGE_TEMPLATE.to_owned();
    for asset in SCRIPTS.iter().chain([&STYLE]) {
        page = page.replace(asset.placeholder, asset.contents);
    }
    page.replace(DATA_PLACEHOLDER, &json)
}

/// Returns a copy of a picture in which each event has an equal share of [`TEXT_BYTES_MAX`].
fn with_truncated_texts(picture: &Picture) -> Picture {
    let bytes_per_event = TEXT_BYTES_MAX / picture.events.len();
    let mut truncated_picture = picture.clone();
    for event in &mut truncated_picture.events {
        event.text = words::truncate(core::mem::take(&mut event.text), bytes_per_event);
    }
    truncated_picture
}

fn page_data<'a>(picture: &'a Picture, caption: &'a Caption) -> Data<'a> {
    let lanes = lanes_of(picture);
    let lane_indexes: SortedMap<Lane, usize> =
        lanes.iter().enumerate().map(|(index, lane)| (*lane, index)).collect();
    let mut string_table = StringTable::default();
    let events = event_columns(picture, &lane_indexes, &mut string_table);
    let states = lanes.iter().map(|lane| state_columns(picture, *lane, &mut string_table)).collect();
    let last_event_micros = picture.last_event_micros();
    let verdict = caption.verdict.as_ref();
    let last_event_index = picture.events.len().saturating_sub(1);
    Data {
        format: FORMAT_VERSION,
        title: &caption.title,
        command: &caption.command,
        about: &caption.summary_lines,
        verdict: verdict.map(|verdict| VerdictData { verdict, event: last_event_index }),
        end: last_event_micros,
        lanes: lanes.iter().map(LaneData::new).collect(),
        kinds: &EventKind::NAMES,
        events,
        messages: message_columns(picture, &lane_indexes, last_event_micros),
        faults: picture.fault_bands.iter().map(|band| FaultData::new(band, &lane_indexes)).collect(),
        states,
        strings: string_table.strings,
    }
}

/// Returns the lanes from top to bottom: nodes, then applications and clients, then the world, which shows the faults.
fn lanes_of(picture: &Picture) -> Vec<Lane> {
    let mut lanes: Vec<Lane> = picture.events.iter().map(|event| event.lane).collect();
    lanes.extend(picture.node_views.keys());
    lanes.extend(picture.arrows.iter().map(|arrow| arrow.receiver));
    lanes.push(Lane::World);
    lanes.sort_unstable();
    lanes.dedup();
    lanes
}

fn event_columns<'a>(
    picture: &'a Picture,
    lane_indexes: &SortedMap<Lane, usize>,
    string_table: &mut StringTable<'a>,
) -> EventColumns {
    let mut columns = EventColumns::default();
    let mut previous_micros = 0;
    for Event { at_micros, lane, kind, text } in &picture.events {
        columns.at.push(at_micros - previous_micros);
        columns.lane.push(lane_indexes[lane]);
        columns.kind.push(kind.index());
        columns.text.push(string_table.intern(text));
        previous_micros = *at_micros;
    }
    columns
}

fn message_columns(
    picture: &Picture,
    lane_indexes: &SortedMap<Lane, usize>,
    last_event_micros: u64,
) -> MessageColumns {
    let mut columns = MessageColumns::default();
    for Arrow { send_event_number, receiver, end } in &picture.arrows {
        let is_send_dropped = *send_event_number < picture.first_event_number;
        if is_send_dropped {
            continue;
        }
        let send_index = send_event_number - picture.first_event_number;
        let sent_at_micros = picture.events[send_index].at_micros;
        // An arrival is later than its send, so the picture has kept it, too.
        let arrival_index_of = |event_number: &usize| {
            i64::try_from(event_number - picture.first_event_number).unwrap_or(MessageColumns::NO_ARRIVAL)
        };
        let (arrival_index, status) = match end {
            ArrowEnd::Arrived(event_number) => (arrival_index_of(event_number), MessageColumns::ARRIVED),
            ArrowEnd::Duplicated(event_number) => {
                (arrival_index_of(event_number), MessageColumns::DUPLICATED)
            }
            ArrowEnd::NotArrived if sent_at_micros + IN_FLIGHT_WINDOW_MICROS > last_event_micros => {
                (MessageColumns::NO_ARRIVAL, MessageColumns::IN_FLIGHT)
            }
            ArrowEnd::NotArrived => (MessageColumns::NO_ARRIVAL, MessageColumns::LOST),
        };
        columns.from.push(send_index);
        columns.to.push(arrival_index);
        columns.fate.push(status);
        columns.lane.push(lane_indexes[receiver]);
    }
    columns
}

fn state_columns<'a>(picture: &'a Picture, lane: Lane, string_table: &mut StringTable<'a>) -> StateColumns {
    let mut columns = StateColumns::default();
    let Some(node_views) = picture.node_views.get(&lane) else { return columns };
    for TimedNodeView { at_micros, node_view } in node_views {
        columns.at.push(*at_micros);
        // The scripts of the page identify a role by this number.
        columns.role.push(match node_view.role {
            Role::Down => 0,
            Role::Follower => 1,
            Role::PreCandidate => 2,
            Role::Candidate => 3,
            Role::Leader => 4,
            Role::Running => 5,
        });
        columns.term.push(node_view.term);
        columns.leader.push(node_view.leader);
        columns.commit.push(node_view.commit_index);
        columns.applied.push(node_view.applied_index);
        columns.epoch.push(node_view.leader_epoch);
        columns.high_watermark.push(node_view.high_watermark);
        columns.text.push(string_table.intern(&node_view.text));
    }
    columns
}

impl LaneData {
    fn new(lane: &Lane) -> LaneData {
        // The scripts of the page know three styles of lanes.
        let kind = match lane {
            Lane::Node(_) => "node",
            Lane::Application(_) | Lane::Resource(_) | Lane::Test | Lane::Client(_) | Lane::Clients => {
                "client"
            }
            Lane::World => "world",
        };
        LaneData { name: lane.to_string(), kind }
    }
}

impl FaultData<'_> {
    fn new<'a>(band: &'a FaultBand, lane_indexes: &SortedMap<Lane, usize>) -> FaultData<'a> {
        let FaultBand {
            fault_kind: kind,
            start_micros: begins_micros,
            end_micros: ends_micros,
            lanes: affected_lanes,
            text,
            ..
        } = band;
        let lanes = affected_lanes.iter().filter_map(|lane| lane_indexes.get(lane).copied()).collect();
        FaultData { kind, begins: *begins_micros, ends: *ends_micros, lanes, text }
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::id::NodeId;
    use rivven_cluster::node::{Input, Message, Output, Peer};

    use super::*;
    use crate::kit::record::Record;
    use crate::kit::report::NodeView;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn sample_picture(events_max: usize) -> Picture {
        let mut picture = Picture::new(events_max);
        let message = || Message::Dismissed { node: node(9) };
        for at in 1..=3 {
            let output = Output::Send { to: Peer::Node(node(2)), message: message() };
            picture.add_record(at * 1_000_000_000, &Record::Output { node: 1, output: &output });
        }
        let input = Input::Message { from: node(1), message: message() };
        picture.add_record(4_000_000_000, &Record::Input { node: 2, now: 0, input: &input });
        picture.add_node_view(4_000_000_000, 2, NodeView { term: 7, ..NodeView::down() });
        picture
    }

    fn data_of(page: &str) -> serde_json::Value {
        let (_, rest) = page.split_once(r#"<script type="application/json" id="run">"#).unwrap();
        let (data, _) = rest.split_once("</script>").unwrap();
        serde_json::from_str(data).unwrap()
    }

    #[test]
    fn page_is_complete_and_self_contained() {
        let page = html(&sample_picture(10), &Caption::default());
        for part in
            ["/*SCRIPT", "/*STYLE*/", DATA_PLACEHOLDER, "src=", "@import", "url(", "http://", "https://"]
        {
            assert!(!page.contains(part), "the page contains {part}");
        }
        assert_eq!(page.matches("href=").count(), page.matches("href=\"data:").count());
        let scripts = page.matches("<script").count();
        assert_eq!((scripts, page.matches("</script>").count()), (SCRIPTS.len() + 1, SCRIPTS.len() + 1));
    }

    #[test]
    fn page_data_contains_lanes_events_messages_and_states() {
        let verdict = Verdict { rule: "committed".to_owned(), text: "it </script> is not".to_owned() };
        let caption = Caption { title: "a run".to_owned(), verdict: Some(verdict), ..Caption::default() };
        let data = data_of(&html(&sample_picture(10), &caption));
        assert_eq!(data["title"], "a run");
        assert_eq!(
            (&data["verdict"]["event"], &data["verdict"]["text"]),
            (&3.into(), &"it </script> is not".into())
        );
        let names: Vec<&str> =
            data["lanes"].as_array().unwrap().iter().map(|lane| lane["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["node 1", "node 2", "faults"]);
        assert_eq!(data["events"]["at"], serde_json::json!([1_000_000, 1_000_000, 1_000_000, 1_000_000]));
        assert_eq!(data["events"]["lane"], serde_json::json!([0, 0, 0, 1]));
        assert_eq!(data["messages"]["from"], serde_json::json!([0, 1, 2]));
        assert_eq!(data["messages"]["to"], serde_json::json!([3, -1, -1]));
        assert_eq!(data["messages"]["fate"], serde_json::json!([0, 1, 1]));
        assert_eq!(data["states"][1]["term"], serde_json::json!([7]));
        let texts = data["strings"].as_array().unwrap().len();
        assert_eq!(texts, 3, "what is said three times is written down once");
    }

    #[test]
    fn textual_state_has_no_numeric_fields() {
        let mut picture = Picture::new(10);
        picture.add_event(1000, Lane::Node(1), EventKind::Start, "it starts".to_owned());
        picture.add_state(1000, 1, "has 3 votes".to_owned());
        picture.add_process_end(2000, 1);
        let data = data_of(&html(&picture, &Caption::default()));
        let states = &data["states"][0];
        assert_eq!(states["role"], serde_json::json!([5, 0]));
        for name in ["term", "leader", "commit", "applied", "epoch", "high_watermark"] {
            assert_eq!(states[name], serde_json::json!([-1, -1]), "{name}");
        }
        assert!(data["strings"].to_string().contains("has 3 votes"));
    }

    #[test]
    fn page_has_no_references_to_dropped_events() {
        let data = data_of(&html(&sample_picture(2), &Caption::default()));
        assert_eq!(data["messages"]["from"], serde_json::json!([0]));
        assert_eq!(data["messages"]["to"], serde_json::json!([-1]), "the first of the three arrived");
    }
}
