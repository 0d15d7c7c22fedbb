//! Tests of the rate limits and the text of the audit log.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_flood_suppresses_only_the_refusals_of_its_caller_and_is_counted() {
    let audit = AuditLog::default();
    let [flood, other] = ["flood.client", "other.client"].map(|name| name.parse().ok());
    assert_eq!((0..250).filter_map(|_| audit.admit_event(flood, EventKind::Refusal)).count(), 100);
    assert_eq!(
        [audit.admit_event(other, EventKind::Refusal), audit.admit_event(flood, EventKind::Privileged)],
        [Some(0); 2]
    );
    tokio::time::advance(WINDOW_DURATION).await;
    assert_eq!(
        [audit.admit_event(flood, EventKind::Refusal), audit.admit_event(flood, EventKind::Refusal)],
        [Some(150), Some(0)]
    );
}

#[tokio::test(start_paused = true)]
async fn many_callers_use_bounded_memory() {
    let audit = AuditLog::default();
    let callers = (0..2 * WINDOWS_MAX).map(|number| format!("{number}.client").parse().ok());
    assert_eq!(
        callers.filter_map(|caller| audit.admit_event(caller, EventKind::Refusal)).count(),
        WINDOWS_MAX + 100
    );
    assert_eq!(audit.windows.lock().unwrap().len(), WINDOWS_MAX + 1);
}

#[test]
fn text_stays_on_one_line_and_has_no_token() {
    assert_eq!(truncate_and_escape(100, "a\n\u{1b}[2Jü"), r"a\n\u{1b}[2Jü");
    assert_eq!(truncate_and_escape(3, "abcdef"), "abc…");
    let revoke = EnrollmentRequest::Change(Change::Revoke("rivven1-prod-0123456789abcdef".to_owned()));
    assert_eq!(describe(&NodeRequest::Enroll(revoke).into()).text, "revoke token (not an ID)");
}

#[tokio::test(start_paused = true)]
async fn tracked_caller_keeps_its_limit_and_its_count_in_a_full_table() {
    let audit = AuditLog::default();
    let admit =
        |number| audit.admit_event(format!("{number}.client").parse().ok(), EventKind::DroppedMessage);
    assert_eq!((0..WINDOWS_MAX).filter_map(admit).count(), WINDOWS_MAX);
    assert_eq!(admit(0), None);
    tokio::time::advance(WINDOW_DURATION).await;
    assert_eq!(admit(0), Some(1));
}
