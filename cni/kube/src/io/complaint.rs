//! Errors are logged once, although everything is tried again and again.

/// The last error of one kind of work.
#[derive(Debug, Default)]
pub(crate) struct Complaint(String);

impl Complaint {
    /// Logs an error, unless it is the same as the last.
    pub(crate) fn log(&mut self, error: String) {
        if error != self.0 {
            tracing::warn!("{error}");
            self.0 = error;
        }
    }

    /// The work has succeeded, so the next error is logged whatever it is.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
