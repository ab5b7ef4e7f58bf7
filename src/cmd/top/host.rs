//! Connects the `:` prompt and the operating keys of `top` to the session, parser and completer of `nomad shell`.

use std::future::ready;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use tokio::sync::{Mutex, mpsc};

use super::editor;
use crate::shell::child::Pane;
use crate::shell::session::Session;
use crate::shell::{completion, paste, statement};
use nodenomad_client::Client;
use nodenomad_tui::host::{Completions, Host, LocalCluster, Output};

/// How many parts of the output can wait for the screen before the command is held back.
const QUEUED_PARTS_MAX: usize = 4;

pub struct ShellHost {
    client: Client,
    tree: Rc<clap::Command>,
    session: Rc<Mutex<Session>>,
    local: Option<Box<dyn LocalCluster>>,
}

impl ShellHost {
    pub fn new(session: Session, local: Option<Box<dyn LocalCluster>>) -> ShellHost {
        let client = session.client.clone();
        let tree = session.tree.clone();
        ShellHost { client, tree, session: Rc::new(Mutex::new(session)), local }
    }

    pub fn is_in_transaction(&self) -> bool {
        self.session.try_lock().is_ok_and(|session| session.is_in_transaction())
    }
}

impl Host for ShellHost {
    fn run(&self, line: &str, columns: u16) -> LocalBoxStream<'static, Output> {
        let (sender, mut receiver) = mpsc::channel(QUEUED_PARTS_MAX);
        let session = self.session.clone();
        let input = line.to_owned();
        let command = stream::once(async move {
            let pane = Pane { sender, columns };
            let mut shared = session.lock().await;
            if let Some(mut separate) = shared.separate_for(&input) {
                drop(shared);
                separate.run_in_pane(&input, &pane).await;
            } else {
                shared.run_in_pane(&input, &pane).await;
            }
        });
        let output = stream::poll_fn(move |context| receiver.poll_recv(context));
        stream::select(command.filter_map(|()| ready(None::<Output>)), output).boxed_local()
    }

    fn is_change(&self, line: &str) -> bool {
        paste::commands(&self.tree, line).into_iter().any(|command| statement::is_change(&self.tree, command))
    }

    fn complete(&self, line: &str) -> LocalBoxFuture<'static, Completions> {
        let tree = self.tree.clone();
        let client = self.client.clone();
        let line = line.to_owned();
        Box::pin(async move { completion::complete(&tree, &client, &line).await })
    }

    fn edit(&self, content: Vec<u8>) -> LocalBoxFuture<'static, Result<Vec<u8>, String>> {
        let is_in_transaction = self.is_in_transaction();
        Box::pin(async move {
            if is_in_transaction {
                return Err("an edit cannot join the open transaction; enter :commit or :rollback".to_owned());
            }
            let saved = editor::edit(&editor::configured(), &content).await;
            saved.map_err(|error| format!("cannot edit the value: {error}"))
        })
    }

    fn local_cluster(&self) -> Option<&dyn LocalCluster> {
        Some(&**self.local.as_ref()?)
    }
}
