//! The names of the screens, and the clickable areas of a frame.

use ratatui::layout::Rect;

/// A screen of the monitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Screen {
    Overview,
    Ring,
    Shards,
    #[value(name = "activity")]
    Migrations,
    Nodes,
    Charts,
    Grid,
    Heat,
    Keys,
    Clients,
}

/// The clickable areas of a frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClickableAreas {
    pub tabs: Vec<(Rect, Screen)>,
    /// The list, including its header line.
    pub list: Option<Rect>,
}

impl Screen {
    pub const ALL: [Screen; 10] = [
        Screen::Overview,
        Screen::Ring,
        Screen::Shards,
        Screen::Migrations,
        Screen::Nodes,
        Screen::Charts,
        Screen::Grid,
        Screen::Heat,
        Screen::Keys,
        Screen::Clients,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Screen::Overview => "Overview",
            Screen::Ring => "Ring",
            Screen::Shards => "Shards",
            Screen::Migrations => "Activity",
            Screen::Nodes => "Nodes",
            Screen::Charts => "Charts",
            Screen::Grid => "Grid",
            Screen::Heat => "Heat",
            Screen::Keys => "Keys",
            Screen::Clients => "Clients",
        }
    }

    /// The digit that opens the screen.
    pub fn key(self) -> usize {
        (self as usize + 1) % 10
    }

    /// The number of panes that can be enlarged.
    pub fn panes(self) -> usize {
        match self {
            Screen::Overview | Screen::Charts => 3,
            Screen::Grid => 1,
            Screen::Heat | Screen::Keys => 0,
            _ => 2,
        }
    }

    /// The screen `by` positions after this one, wrapping around.
    pub fn offset(self, by: usize) -> Screen {
        Screen::ALL[(self as usize + by) % Screen::ALL.len()]
    }
}
