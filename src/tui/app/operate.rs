//! Turns an operating key and the selection into a dialog, and a confirmed dialog into an effect.

use std::ops::ControlFlow;

use crossterm::event::KeyCode;

use crate::dialog::Dialog;
use crate::effect::Effect;
use crate::host::{NodeControl, Output};
use crate::keys::Change;
use crate::list::Cursor;
use crate::operations;
use crate::tabs::Screen;
use crate::theme::STRONG;
use nodenomad_admin::migrations::Control;
use nodenomad_model::id::{NodeId, ShardId};

use super::App;

const READ_ONLY: &str = "This key makes a change. To enable it, run: nomad top --allow-changes";
const HOW_TO_JOIN: &str = "To add a node, create a token with `nomad token new`. On the new machine, run:\n\
                           NODENOMAD_TOKEN=TOKEN nomad serve --data DIR --listen 0.0.0.0:7300 --join MEMBER:7300";

impl App {
    /// Explains why a key has no effect.
    fn refuse(&mut self, why: impl Into<String>) -> Option<Effect> {
        self.show_note(why.into());
        None
    }

    pub(super) fn if_allowed(&mut self, effect: Effect) -> Option<Effect> {
        if self.options.allows_changes { Some(effect) } else { self.refuse(READ_ONLY) }
    }

    pub(super) fn add_node(&mut self) -> Option<Effect> {
        if !self.is_local {
            return self.refuse(HOW_TO_JOIN);
        }
        self.show_note("Starting a new node.".to_owned());
        self.if_allowed(Effect::Node(NodeControl::Add))
    }

    pub(super) fn operate(&mut self, change: Change) -> Option<Effect> {
        if self.screen == Screen::Grid && change == Change::Kill {
            // The cursor must stay on the killed node when another one becomes the leader.
            self.step_column(0);
        }
        let node = self.selected_node().map(|node| NodeId(node.view.id));
        let operation = match change {
            Change::Kill | Change::Restart if !self.is_local => {
                return self.refuse("The monitor kills and restarts only the nodes of `nomad demo`.");
            }
            _ if !self.options.allows_changes => return self.refuse(READ_ONLY),
            Change::Migrate | Change::Lead => return self.choose_target(change),
            Change::Split => operations::split(ShardId(self.selected_shard()?.view.id)),
            Change::Drain => operations::drain(node?),
            Change::Kill => {
                let question = format!("Kill {} to simulate a power failure? R restarts it.", node?);
                operations::simple(question, Effect::Node(NodeControl::Kill(node?)))
            }
            Change::Restart => {
                self.show_note(format!("Restarting {}.", node?));
                return Some(Effect::Node(NodeControl::Restart(node?)));
            }
            Change::Limit | Change::LiftLimit | Change::Disconnect => {
                // The selection must stay on this client when another one becomes the heaviest.
                self.step(0);
                let client = self.selected_client()?;
                let operation = match change {
                    Change::Limit => operations::limit(client),
                    Change::LiftLimit => operations::lift_limit(client),
                    _ => operations::disconnect(client),
                };
                match operation {
                    Ok(operation) => operation,
                    Err(why) => return self.refuse(why),
                }
            }
            Change::Activity(control) => {
                self.step(0);
                let activity = self.selected_activity()?;
                let Some(command) = activity.command(control) else {
                    let why = format!(
                        "Cannot {} the selected row: {}, {}.",
                        control.name(),
                        activity.name,
                        activity.state
                    );
                    return self.refuse(why);
                };
                // Quitting the monitor interrupts its commands, which would pause a job that they follow.
                let follows =
                    command.starts_with("nomad job ") && matches!(control, Control::Cancel | Control::Undo);
                let command = if follows { format!("{command} --detach") } else { command.to_owned() };
                operations::simple(activity.question(control), Effect::Execute(command))
            }
        };
        let (dialog, effect) = Dialog::propose(operation, self.size);
        self.dialog = Some(dialog);
        effect
    }

    fn choose_target(&mut self, change: Change) -> Option<Effect> {
        let model = self.view_model()?;
        let shard = self.selected_shard()?;
        let node = self.selected_node().filter(|_| self.screen == Screen::Grid).map(|node| node.view.id);
        let targets = match change {
            Change::Lead => operations::lead(model, shard, node),
            _ => operations::migrate(model, shard, node),
        };
        match targets {
            Ok(targets) => self.dialog = Some(Dialog::choose(targets, self.size)),
            Err(why) => self.show_note(why),
        }
        None
    }

    pub(super) fn answer_dialog(&mut self, key: KeyCode) -> Option<Effect> {
        let confirmed = match self.dialog.as_mut()?.handle_key(key) {
            ControlFlow::Continue(effect) => return effect,
            ControlFlow::Break(confirmed) => confirmed,
        };
        let dialog = self.dialog.take()?;
        let Some(operation) = confirmed else { return dialog.is_planning().then_some(Effect::Cancel) };
        if let Effect::Execute(command) = &operation.effect {
            self.show_note(format!("$ {command}"));
        }
        if operation.migrates {
            self.frozen = None;
            // The ring shows the move itself.
            if self.screen != Screen::Ring {
                self.show(Screen::Migrations);
            }
            self.migrations.0 = Cursor::default();
            self.awaited_migration = Some(self.newest_migration().map_or(0, |id| id + 1));
        }
        Some(operation.effect)
    }

    fn newest_migration(&self) -> Option<u64> {
        self.view_model()?.migrations.iter().map(|migration| migration.id).max()
    }

    /// Selects the migration that the user has started once it appears, so that pause and undo apply to it.
    pub(super) fn select_awaited_migration(&mut self) {
        let Some(first) = self.awaited_migration else { return };
        let rows = self.activity_rows();
        let ids: Vec<u64> = rows.iter().map(|activity| activity.id).collect();
        let Some(row) = rows.iter().position(|activity| activity.migration >= Some(first)) else { return };
        self.migrations.0.select(&ids, row);
        self.awaited_migration = None;
    }

    /// Shows the result of a confirmed command, and keeps it in the output of the `:` prompt.
    pub(super) fn report(&mut self, command: &str, result: Result<String, String>) {
        if result.is_err() {
            self.awaited_migration = None;
        }
        self.show_note(result.clone().unwrap_or_else(|failure| failure));
        self.command_line.transcript.push(&format!(":{command}"), STRONG);
        self.command_line.receive(result.map_or_else(Output::Error, Output::Text));
    }
}
