//! A cursor over the rows of a snapshot, for merge joins. It reads one page at a time.

use std::collections::VecDeque;

use futures_util::stream::{BoxStream, Fuse};
use futures_util::{StreamExt, TryStreamExt};

use nodenomad_client::{Error, StoredRow};

type Pages = BoxStream<'static, Result<Vec<StoredRow>, Error>>;

pub(crate) struct RowCursor {
    pages: Fuse<Pages>,
    page: VecDeque<StoredRow>,
}

impl RowCursor {
    pub fn new(pages: Pages) -> RowCursor {
        RowCursor { pages: pages.fuse(), page: VecDeque::new() }
    }

    /// Returns the next row without advancing, or `None` at the end.
    pub async fn peek(&mut self) -> Result<Option<&StoredRow>, Error> {
        while self.page.is_empty()
            && let Some(page) = self.pages.try_next().await?
        {
            self.page = page.into();
        }
        Ok(self.page.front())
    }

    /// Takes the next row if `is_wanted` accepts it.
    pub async fn next_if(
        &mut self,
        is_wanted: impl FnOnce(&StoredRow) -> bool,
    ) -> Result<Option<StoredRow>, Error> {
        self.peek().await?;
        Ok(self.page.pop_front_if(|row| is_wanted(row)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use nodenomad_client::Cause;
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::data::key::Key;
    use nodenomad_model::data::row::RowKind;

    use super::*;

    #[test]
    fn skips_empty_pages_and_reports_an_error_only_after_the_rows_before_it() {
        let key = Key::from_name(b"a").unwrap();
        let row =
            StoredRow { key, value: None, stamp: Timestamp(1), expires_at_ms: None, kind: RowKind::Value };
        let pages = [Ok(Vec::new()), Ok(vec![row.clone()]), Err(Error::TooOld(Cause::NotTried))];
        let mut cursor = RowCursor::new(stream::iter(pages).boxed());
        let mut next = |is_wanted: bool| cursor.next_if(|_| is_wanted).now_or_never().unwrap();
        assert_eq!(next(false).unwrap(), None);
        assert_eq!(next(true).unwrap(), Some(row));
        assert!(matches!(next(true), Err(Error::TooOld(_))));
        assert_eq!(next(true).unwrap(), None);
    }
}
