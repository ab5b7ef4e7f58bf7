//! Generic methods and associated types, which cannot be named without types for their parameters.

use std::iter::empty;

use nodenomad::client::{Client, Error, Txn};
use nodenomad::model::assign::Balance;
use nodenomad::model::config::Settings;
use nodenomad::model::evaluate::{Rows, ShardState};
use nodenomad::model::feed::{FirstVersions, Order};
use nodenomad::model::key::Key;
use nodenomad::model::map::{ClusterMap, ShardMap};
use nodenomad::model::ring::Ring;
use nodenomad::model::row::Version;
use nodenomad::net::exec::{Asked, Exec};
use nodenomad::net::identity::{Secrets, secrets};

use super::any;

fn model<R: Rows>(state: &mut ShardState, rows: &mut R, _: R::Error) {
    let _ = Order::new(empty(), any());
    let _ = FirstVersions::walk::<Key, Version, ()>(any(), empty());
    let _ = state.apply(any(), rows);
    let _ = state.apply_by(any(), any(), rows);
    let _ = Settings::from_rows(empty());
    let _ = ShardMap::from_rows::<Vec<u8>>(empty());
    let _ = ClusterMap::from_rows::<Vec<u8>>(empty());
    let _ = Ring::new(empty());
    let _ = Balance::new(empty(), any(), any()).pick(any(), any(), |_| true);
}

async fn net(exec: Exec, asked: &mut dyn Asked<(), ()>) {
    let _ = exec.spawn(async {}).await;
    let _ = (Secrets::draw::<1>, secrets::Secrets::draw::<1>);
    asked.answer(()).await;
    exec.blocking(|| ()).await;
    exec.behind(|| ()).await;
    exec.converse(|_| (), asked).await;
    let _ = exec.consumer::<()>(any(), any(), |_| ());
}

async fn client(client: Client, txn: Txn) -> Result<(), Error> {
    client.put(any(), "").await?;
    client.put_with(any(), "", any()).await?;
    client.cas(any(), any(), "").await?;
    client.commit::<Error>(any(), |_| Ok(())).await?;
    client.txn(|_| async { Ok::<(), Error>(()) }).await?;
    txn.put(any(), "")?;
    txn.put_for(any(), "", any())
}
