//! The monitor's key bindings. One table drives key handling, the bottom line and the `?` help.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use nodenomad_admin::migrations::Control;

use super::component::Hint;
use super::tabs::Screen;

/// The action that a key triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAction {
    Show(Screen),
    NextScreen,
    PreviousScreen,
    Move(isize),
    /// Moves between the columns of the grid, and between rows elsewhere.
    Sideways(isize),
    Page(isize),
    First,
    Last,
    Open,
    Back,
    Filter,
    Sort,
    Reverse,
    /// Sizes the ring's arcs by data or by load.
    RingMeasure,
    Zoom(isize),
    Freeze,
    Enlarge,
    Copy,
    Hottest,
    Command,
    AddNode,
    Operate(Change),
    Help,
    Quit,
}

/// An action on the selection that needs `--allow-changes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Migrate,
    Split,
    Lead,
    Drain,
    Kill,
    Restart,
    Activity(Control),
    Limit,
    LiftLimit,
    Disconnect,
}

/// The screens on which a key binding applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScope {
    Anywhere,
    /// Screens that show the polled state of the cluster.
    Cluster,
    /// Screens with a selected row.
    Rows,
    /// Screens with a filter.
    Lists,
    /// Screens with a sort order.
    Tables,
    /// Screens with a time axis.
    Charts,
    /// Screens with a selected shard.
    Shards,
    /// Screens with a selected node.
    Nodes,
    Activity,
    Clients,
    Ring,
}

/// A key binding.
pub struct Binding {
    pub keys: &'static [(KeyCode, KeyModifiers)],
    pub action: KeyAction,
    pub scope: KeyScope,
    /// Adjacent bindings with the same hint are displayed once.
    pub hint: Hint,
}

const NONE: KeyModifiers = KeyModifiers::NONE;
const CONTROL: KeyModifiers = KeyModifiers::CONTROL;

const fn key(
    keys: &'static [(KeyCode, KeyModifiers)],
    action: KeyAction,
    scope: KeyScope,
    hint: Hint,
) -> Binding {
    Binding { keys, action, scope, hint: Hint { is_change: matches!(action, KeyAction::Operate(_)), ..hint } }
}

/// All key bindings, the most useful first.
pub const ALL: &[Binding] = {
    use KeyAction::*;
    use KeyCode::*;
    use KeyScope::*;
    let screens = Hint::new("tab", "", "next screen (shift-tab: previous; 0 to 9: by number)");
    let rows = Hint::new("↑ ↓", "", "previous or next row (k j)");
    let columns = Hint::new("← →", "", "previous or next node in the grid, or shard on the ring (h l)");
    let pages = Hint::new("pgup pgdn", "", "ten rows up or down (ctrl-u ctrl-d)");
    let ends = Hint::new("home end", "", "first or last row (g G)");
    let sort = Hint::new("s", "sort", "sort by the next column (S: reverse the order)");
    let zoom = Hint::new("+ -", "zoom", "show a shorter or longer time window");
    &[
        key(&[(Char('?'), NONE), (F(1), NONE)], Help, Anywhere, Hint::new("?", "help", "show this help")),
        key(&[(Char('1'), NONE)], Show(Screen::Overview), Anywhere, Hint::new("1", "", "findings and load")),
        key(
            &[(Char('2'), NONE)],
            Show(Screen::Ring),
            Anywhere,
            Hint::new("2", "", "the key space as a ring"),
        ),
        key(&[(Char('3'), NONE)], Show(Screen::Shards), Anywhere, Hint::new("3", "", "shards")),
        key(
            &[(Char('4'), NONE)],
            Show(Screen::Migrations),
            Anywhere,
            Hint::new("4", "", "moves, jobs and events"),
        ),
        key(&[(Char('5'), NONE)], Show(Screen::Nodes), Anywhere, Hint::new("5", "", "nodes and their links")),
        key(&[(Char('6'), NONE)], Show(Screen::Charts), Anywhere, Hint::new("6", "", "rates and latencies")),
        key(&[(Char('7'), NONE)], Show(Screen::Grid), Anywhere, Hint::new("7", "", "nodes by shards")),
        key(&[(Char('8'), NONE)], Show(Screen::Heat), Anywhere, Hint::new("8", "", "load by key over time")),
        key(&[(Char('9'), NONE)], Show(Screen::Keys), Anywhere, Hint::new("9", "", "keys and values")),
        key(&[(Char('0'), NONE)], Show(Screen::Clients), Anywhere, Hint::new("0", "", "who causes the load")),
        key(
            &[(Char(':'), NONE)],
            Command,
            Anywhere,
            Hint::new(":", "command", "run a command or a SQL query"),
        ),
        key(
            &[(Char('m'), NONE)],
            Operate(Change::Migrate),
            Shards,
            Hint::new("m", "move", "move the shard to another node"),
        ),
        key(&[(Char('b'), NONE)], Operate(Change::Split), Shards, Hint::new("b", "split", "split the shard")),
        key(&[(Char('L'), NONE)], Operate(Change::Lead), Shards, Hint::new("L", "lead", "choose the leader")),
        key(&[(Char('d'), NONE)], Operate(Change::Drain), Nodes, Hint::new("d", "drain", "drain the node")),
        key(
            &[(Char('a'), NONE)],
            AddNode,
            Anywhere,
            Hint::new("a", "add node", "add a node, or show how to"),
        ),
        key(&[(Char('K'), NONE)], Operate(Change::Kill), Nodes, Hint::new("K", "kill", "kill a demo node")),
        key(
            &[(Char('R'), NONE)],
            Operate(Change::Restart),
            Nodes,
            Hint::new("R", "restart", "restart a demo node"),
        ),
        key(
            &[(Char('p'), NONE)],
            Operate(Change::Activity(Control::Pause)),
            Activity,
            Hint::new("p", "pause", "pause the migration or job"),
        ),
        key(
            &[(Char('r'), NONE)],
            Operate(Change::Activity(Control::Resume)),
            Activity,
            Hint::new("r", "resume", "resume the migration or job"),
        ),
        key(
            &[(Char('x'), NONE)],
            Operate(Change::Activity(Control::Cancel)),
            Activity,
            Hint::new("x", "cancel", "cancel the migration, plan or job"),
        ),
        key(
            &[(Char('u'), NONE)],
            Operate(Change::Activity(Control::Undo)),
            Activity,
            Hint::new("u", "undo", "undo the migration or job"),
        ),
        key(
            &[(Char('L'), NONE)],
            Operate(Change::Limit),
            Clients,
            Hint::new("L", "limit", "limit the user's request rate"),
        ),
        key(
            &[(Char('u'), NONE)],
            Operate(Change::LiftLimit),
            Clients,
            Hint::new("u", "unlimit", "lift the user's limit"),
        ),
        key(
            &[(Char('x'), NONE)],
            Operate(Change::Disconnect),
            Clients,
            Hint::new("x", "disconnect", "disconnect the client"),
        ),
        key(&[(Tab, NONE)], NextScreen, Anywhere, screens),
        key(&[(BackTab, NONE)], PreviousScreen, Anywhere, screens),
        key(&[(Down, NONE), (Char('j'), NONE)], Move(1), Rows, rows),
        key(&[(Up, NONE), (Char('k'), NONE)], Move(-1), Rows, rows),
        key(&[(Right, NONE), (Char('l'), NONE)], Sideways(1), Rows, columns),
        key(&[(Left, NONE), (Char('h'), NONE)], Sideways(-1), Rows, columns),
        key(&[(PageDown, NONE), (Char('d'), CONTROL)], Page(1), Rows, pages),
        key(&[(PageUp, NONE), (Char('u'), CONTROL)], Page(-1), Rows, pages),
        key(&[(Home, NONE), (Char('g'), NONE)], First, Rows, ends),
        key(&[(End, NONE), (Char('G'), NONE)], Last, Rows, ends),
        key(&[(Char('/'), NONE)], Filter, Lists, Hint::new("/", "filter", "filter rows by text")),
        key(&[(Char('s'), NONE)], Sort, Tables, sort),
        key(&[(Char('S'), NONE)], Reverse, Tables, sort),
        key(
            &[(Char('s'), NONE)],
            RingMeasure,
            Ring,
            Hint::new("s", "size", "size the arcs by data or by load"),
        ),
        key(&[(Char('+'), NONE), (Char('='), NONE)], Zoom(-1), Charts, zoom),
        key(&[(Char('-'), NONE)], Zoom(1), Charts, zoom),
        key(&[(Enter, NONE)], Open, Rows, Hint::new("enter", "open", "show details of the selection")),
        key(&[(Char('H'), NONE)], Hottest, Shards, Hint::new("H", "hottest", "select the hottest shard")),
        key(&[(Char(' '), NONE)], Freeze, Cluster, Hint::new("space", "freeze", "freeze or unfreeze")),
        key(&[(Char('e'), NONE)], Enlarge, Cluster, Hint::new("e", "enlarge", "enlarge the next pane")),
        key(
            &[(Char('y'), NONE)],
            KeyAction::Copy,
            Cluster,
            Hint::new("y", "copy", "copy a nomad command for the selection"),
        ),
        key(
            &[(Esc, NONE), (Backspace, NONE)],
            Back,
            Cluster,
            Hint::new("esc", "", "go back: close the pane, clear the filter, or unfreeze"),
        ),
        key(&[(Char('q'), NONE), (Char('c'), CONTROL)], Quit, Anywhere, Hint::new("q", "", "quit (ctrl-c)")),
    ]
};

impl Binding {
    /// Whether the binding applies on this screen.
    pub fn applies(&self, screen: Screen) -> bool {
        use Screen::*;
        match self.scope {
            KeyScope::Anywhere => true,
            KeyScope::Cluster if self.action == KeyAction::Enlarge => screen.panes() > 0,
            KeyScope::Cluster => screen != Keys,
            KeyScope::Rows => !matches!(screen, Overview | Charts | Keys),
            KeyScope::Lists => matches!(screen, Shards | Migrations | Nodes | Grid | Clients),
            KeyScope::Tables => matches!(screen, Shards | Migrations | Nodes | Clients),
            KeyScope::Charts => matches!(screen, Overview | Charts | Heat | Clients),
            KeyScope::Shards => matches!(screen, Ring | Shards | Grid | Heat),
            KeyScope::Nodes => matches!(screen, Nodes | Grid),
            KeyScope::Activity => screen == Migrations,
            KeyScope::Clients => screen == Clients,
            KeyScope::Ring => screen == Ring,
        }
    }
}

/// The action that a key triggers on a screen.
pub fn action_for(key: KeyEvent, screen: Screen) -> Option<KeyAction> {
    // Only some terminals report Shift with the characters that need it.
    let pressed = (key.code, key.modifiers.difference(KeyModifiers::SHIFT));
    let is_match = |binding: &&Binding| binding.keys.contains(&pressed) && binding.applies(screen);
    ALL.iter().find(is_match).map(|binding| binding.action)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_has_two_actions_on_one_screen() {
        for screen in Screen::ALL {
            let mut seen = Vec::new();
            for binding in ALL.iter().filter(|binding| binding.applies(screen)) {
                for key in binding.keys {
                    assert!(!seen.contains(key), "{key:?} on {screen:?}");
                    seen.push(*key);
                    let event = KeyEvent::new(key.0, key.1);
                    assert_eq!(action_for(event, screen), Some(binding.action));
                }
            }
        }
    }

    #[test]
    fn changes_have_a_key_only_on_their_screen() {
        let key = KeyEvent::from(KeyCode::Char('p'));
        let pause = KeyAction::Operate(Change::Activity(Control::Pause));
        assert_eq!(action_for(key, Screen::Migrations), Some(pause));
        assert_eq!(action_for(key, Screen::Shards), None);
    }
}
