//! Reports in which state Ctrl-C has left the cluster.

use super::ui::Ui;

/// Prints a warning when it is dropped. Ctrl-C ends a command by dropping its future.
pub struct InterruptionNotice<'a> {
    ui: &'a Ui,
    /// `None` once the command has an outcome of its own.
    pub text: Option<&'static str>,
}

impl<'a> InterruptionNotice<'a> {
    pub fn new(ui: &'a Ui, text: &'static str) -> InterruptionNotice<'a> {
        InterruptionNotice { ui, text: Some(text) }
    }
}

impl Drop for InterruptionNotice<'_> {
    fn drop(&mut self) {
        self.text.into_iter().for_each(|text| self.ui.warn(text));
    }
}
