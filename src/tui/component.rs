//! What the screens with their own state and keys report to the monitor.

/// A key as the bottom line and the help show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The key's name.
    pub label: &'static str,
    /// The label on the bottom line. If it is empty, the key appears only in the help.
    pub short: &'static str,
    pub description: &'static str,
    /// Whether the key needs `--allow-changes`.
    pub is_change: bool,
}

impl Hint {
    pub const fn new(label: &'static str, short: &'static str, description: &'static str) -> Hint {
        Hint { label, short, description, is_change: false }
    }

    /// Marks a key that needs `--allow-changes`.
    pub const fn changing(self) -> Hint {
        Hint { is_change: true, ..self }
    }
}

/// A component's response to a key or to new data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// The component has no use for the key, so the monitor's own bindings apply.
    Ignored,
    Handled,
    /// Shows a message above the bottom line.
    Note(String),
    /// Copies text to the clipboard.
    Copy(String),
    /// Selects the shard that holds this key in the grid.
    ShowShardOf(Vec<u8>),
    /// Opens this content in the editor, if changes are allowed.
    Edit(Vec<u8>),
}
