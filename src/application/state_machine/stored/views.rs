//! The open views of a database. Each keeps its engine from reusing the pages that it sees.

use core::ops::Deref;
use std::sync::{Arc, Weak};

use super::database::View;

/// A view that is counted until it is closed.
pub(super) struct OpenView {
    view: Box<dyn View>,
    /// Dropped after the view.
    _token: Arc<()>,
}

impl Deref for OpenView {
    type Target = dyn View;

    fn deref(&self) -> &Self::Target {
        &*self.view
    }
}

/// Reuses the views of the last commit, and tracks all views that are still open.
#[derive(Default)]
pub(super) struct Views {
    /// Views of the last commit.
    cached: Vec<Arc<OpenView>>,
    /// A token for each view, oldest first, that lives until the view is closed.
    trackers: Vec<Weak<()>>,
    /// Token of the oldest view that was open at the last sync.
    oldest_at_last_sync: Option<Weak<()>>,
}

impl Views {
    /// Returns a view of the last commit that no reader has, if there is one.
    pub(super) fn find_idle(&self) -> Option<Arc<OpenView>> {
        self.cached.iter().find(|view| Arc::strong_count(view) == 1).cloned()
    }

    /// Adds a new view of the last commit.
    pub(super) fn add(&mut self, view: Box<dyn View>) -> Arc<OpenView> {
        let token = Arc::new(());
        self.trackers.retain(|token| token.strong_count() > 0);
        self.trackers.push(Arc::downgrade(&token));
        let view = Arc::new(OpenView { view, _token: token });
        self.cached.push(Arc::clone(&view));
        view
    }

    /// Closes the idle views. Each of the others closes when its reader has finished.
    pub(super) fn clear_cache(&mut self) {
        self.cached.clear();
    }

    /// Records which view retains pages across the sync that is about to begin.
    pub(super) fn on_sync_starting(&mut self) {
        self.oldest_at_last_sync = self.oldest_open().cloned();
    }

    /// Returns whether another sync may release pages, because the view that retained them has closed.
    pub(super) fn can_release_pages(&self) -> bool {
        self.oldest_at_last_sync.as_ref().is_some_and(|token| token.strong_count() == 0)
    }

    pub(super) fn are_all_closed(&self) -> bool {
        self.oldest_open().is_none()
    }

    fn oldest_open(&self) -> Option<&Weak<()>> {
        self.trackers.iter().find(|token| token.strong_count() > 0)
    }
}
