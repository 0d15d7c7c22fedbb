//! Caches and tracks the open views of a database.
//!
//! A [`View`] is a read-only snapshot of one commit. While it is open, the storage engine cannot reuse the pages that it
//! sees. Some engines reuse them only at the first sync after the view has closed.

use core::ops::Deref;
use std::sync::{Arc, Weak};

use super::database::View;

/// A view that [`Views`] tracks. Dropping it closes the view.
pub(super) struct OpenView {
    view: Box<dyn View>,
    /// The only strong reference behind the view's [`ViewTracker`]. It is declared last, so that it outlives `view`.
    _token: Arc<()>,
}

impl Deref for OpenView {
    type Target = dyn View;

    fn deref(&self) -> &Self::Target {
        &*self.view
    }
}

/// Tells whether an [`OpenView`] is still open, without keeping it open.
#[derive(Clone)]
struct ViewTracker {
    token: Weak<()>,
}

impl ViewTracker {
    fn is_open(&self) -> bool {
        self.token.strong_count() > 0
    }
}

/// Reuses the views of the last commit, and tracks all views that are still open.
#[derive(Default)]
pub(super) struct Views {
    /// Views of the last commit.
    cached: Vec<Arc<OpenView>>,
    /// One for each view that may still be open, oldest first.
    trackers: Vec<ViewTracker>,
    /// The oldest view that was open at the last sync, or `None` if there was no such view.
    oldest_at_last_sync: Option<ViewTracker>,
}

impl Views {
    /// Returns a view of the last commit that no reader is using, if there is one.
    pub(super) fn find_idle(&self) -> Option<Arc<OpenView>> {
        // The cache itself holds one reference.
        self.cached.iter().find(|view| Arc::strong_count(view) == 1).cloned()
    }

    /// Adds a new view of the last commit.
    pub(super) fn add(&mut self, view: Box<dyn View>) -> Arc<OpenView> {
        let token = Arc::new(());
        self.trackers.retain(ViewTracker::is_open);
        self.trackers.push(ViewTracker { token: Arc::downgrade(&token) });
        let open_view = Arc::new(OpenView { view, _token: token });
        self.cached.push(Arc::clone(&open_view));
        open_view
    }

    /// Closes the idle views. Each of the others closes when its reader has finished.
    pub(super) fn clear_cache(&mut self) {
        self.cached.clear();
    }

    /// Remembers the oldest open view, whose pages this sync cannot release.
    pub(super) fn on_sync_starting(&mut self) {
        self.oldest_at_last_sync = self.oldest_open().cloned();
    }

    /// Returns whether another sync may release pages, because the oldest view at the last sync has since closed.
    pub(super) fn can_release_pages(&self) -> bool {
        self.oldest_at_last_sync.as_ref().is_some_and(|tracker| !tracker.is_open())
    }

    pub(super) fn are_all_closed(&self) -> bool {
        self.oldest_open().is_none()
    }

    fn oldest_open(&self) -> Option<&ViewTracker> {
        self.trackers.iter().find(|tracker| tracker.is_open())
    }
}
