//! Compaction merges blocks into larger ones, so that queries read fewer blocks and labels are
//! repeated in fewer indexes.

use crate::block::bytes::BlockError;
use crate::block::index::SeriesEntry;
use crate::block::meta::{BlockMeta, Compaction, ParentBlock};
use crate::block::write::{BlockDest, BlockWriter, ChunkData};
use crate::block::{Block, SeriesCursor, merge_chunks, merge_symbols};
use crate::limits::Limits;
use std::path::PathBuf;
use std::sync::Arc;

/// Ratio between the time ranges of successive compaction levels.
const LEVEL_RATIO: i64 = 3;
/// Maximum time range of a block, in milliseconds.
const SPAN_MAX: i64 = 31 * 86_400_000;

/// Returns the block time ranges, smallest first.
pub(crate) fn level_ranges(limits: &Limits) -> Vec<i64> {
    let max = (limits.retention / 10).min(SPAN_MAX).max(limits.block_range);
    let next_span = |span: &i64| span.checked_mul(LEVEL_RATIO);
    std::iter::successors(Some(limits.block_range), next_span).take_while(|s| *s <= max).collect()
}

/// Chooses the blocks to compact: overlapping blocks first, otherwise the oldest group that fills a
/// larger range or can no longer grow. `metas` must be sorted by time, and `allowed` can veto a group.
pub(crate) fn plan(
    metas: &[&BlockMeta],
    spans: &[i64],
    allowed: impl Fn(&[usize]) -> bool,
) -> Option<Vec<usize>> {
    let mut group = Vec::new();
    let mut end = i64::MIN;
    for (number, meta) in metas.iter().enumerate() {
        if meta.min_time >= end {
            if group.len() > 1 && allowed(&group) {
                return Some(group);
            }
            group.clear();
        }
        group.push(number);
        end = end.max(meta.max_time);
    }
    if group.len() > 1 && allowed(&group) {
        return Some(group);
    }
    // Exclude the newest block, since out-of-order samples probably belong to it.
    let (newest, older) = metas.split_last()?;
    for span in spans.iter().skip(1) {
        let window_of = |meta: &BlockMeta| meta.min_time.div_euclid(*span);
        let mut run_start = 0;
        for run in older.chunk_by(|a, b| window_of(a) == window_of(b)) {
            let fitting: Vec<usize> = (run_start..run_start + run.len())
                .filter(|n| (older[*n].max_time - 1).div_euclid(*span) == window_of(older[*n]))
                .collect();
            run_start += run.len();
            let ([first, .., last], Some(begin)) = (&fitting[..], run.first()) else { continue };
            let is_full = older[*last].max_time - older[*first].min_time == *span;
            let is_past = (window_of(begin) + 1).saturating_mul(*span) <= newest.min_time;
            if (is_full || is_past) && allowed(&fitting) {
                return Some(fitting);
            }
        }
    }
    None
}

#[derive(Debug)]
pub(crate) enum CompactionError {
    /// The input block at this index cannot be read.
    Block(usize, BlockError),
    /// The output block cannot be written.
    Writing(BlockError),
}

/// A cursor over the series of an input block.
struct MergeCursor<'a> {
    contents: SeriesCursor<'a>,
    /// Maps the block's symbols to the merged symbol table.
    symbols: Vec<u32>,
    series: Option<CursorSeries>,
}

struct CursorSeries {
    /// Labels as references into the merged symbol table.
    labels: Vec<(u32, u32)>,
    number: u32,
    entry: SeriesEntry,
}

impl MergeCursor<'_> {
    /// Advances to the next series, which must sort after `previous`.
    fn advance(&mut self, previous: &[(u32, u32)]) -> Result<(), BlockError> {
        let symbols = &self.symbols;
        let map_symbol = |symbol: u32| symbols.get(symbol as usize).copied();
        self.series = match self.contents.next()? {
            None => None,
            Some((number, entry)) => {
                let labels =
                    entry.labels.iter().map(|(n, v)| Some((map_symbol(*n)?, map_symbol(*v)?)));
                let Some(labels) = labels.collect::<Option<Vec<_>>>() else {
                    return Err(BlockError::Damaged(format!(
                        "series {number} has unknown symbols"
                    )));
                };
                if *previous >= *labels {
                    return Err(BlockError::Damaged(format!("series {number} is not in order")));
                }
                Some(CursorSeries { labels, number, entry })
            }
        };
        Ok(())
    }
}

/// Merges `blocks` into a new block. For duplicate timestamps the first block wins. Returns the new
/// directory, or `None` if all samples were deleted.
pub(crate) fn merge(
    blocks: &[Arc<Block>],
    dest: BlockDest<'_>,
) -> Result<Option<PathBuf>, CompactionError> {
    let symbols =
        merge_symbols(blocks).map_err(|(number, error)| CompactionError::Block(number, error))?;
    let mut cursors = Vec::new();
    for (number, (block, symbols)) in blocks.iter().zip(symbols.mappings).enumerate() {
        let block_error = |error| CompactionError::Block(number, error);
        let mut cursor =
            MergeCursor { contents: block.contents().map_err(block_error)?, symbols, series: None };
        cursor.advance(&[]).map_err(block_error)?;
        cursors.push(cursor);
    }
    let created = BlockWriter::create(dest, symbols.list);
    let mut writer = created.map_err(|e| CompactionError::Writing(e.into()))?;
    let labels_of = |next: &MergeCursor<'_>| next.series.as_ref().map(|s| s.labels.clone());
    while let Some(min) = cursors.iter().filter_map(labels_of).min() {
        let mut chunks: Vec<ChunkData> = Vec::new();
        for (number, next) in cursors.iter_mut().enumerate() {
            let block_error = |error| CompactionError::Block(number, error);
            let Some(series) = next.series.take_if(|s| s.labels == min) else { continue };
            let result = next.contents.chunks(series.number, &series.entry);
            chunks.append(&mut result.map_err(block_error)?);
            next.advance(&min).map_err(block_error)?;
        }
        writer.add(&min, &merge_chunks(chunks)).map_err(CompactionError::Writing)?;
    }
    let metas: Vec<&BlockMeta> = blocks.iter().map(|b| b.meta()).collect();
    let start = metas.iter().map(|m| m.min_time).min().unwrap_or(0);
    let end = metas.iter().map(|m| m.max_time).max().unwrap_or(0);
    let result = writer.finish((start, end), merged_history(&metas));
    result.map_err(CompactionError::Writing)
}

fn merged_history(metas: &[&BlockMeta]) -> Compaction {
    let mut sources: Vec<String> =
        metas.iter().flat_map(|m| &m.compaction.sources).cloned().collect();
    sources.sort();
    sources.dedup();
    let parent = |m: &&BlockMeta| ParentBlock {
        ulid: m.ulid.clone(),
        min_time: m.min_time,
        max_time: m.max_time,
    };
    let level = metas.iter().map(|m| m.compaction.level).max().unwrap_or(0) + 1;
    Compaction { level, sources, parents: metas.iter().map(parent).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::meta::BlockId;

    const HOUR: i64 = 3_600_000;

    fn meta(from: i64, to: i64) -> BlockMeta {
        BlockMeta {
            ulid: BlockId::new(from, to as u128).to_string(),
            min_time: from * HOUR,
            max_time: to * HOUR,
            stats: Default::default(),
            compaction: Compaction::default(),
            version: 1,
        }
    }

    fn plan_for(blocks: &[(i64, i64)]) -> Option<Vec<usize>> {
        let metas: Vec<BlockMeta> = blocks.iter().map(|(from, to)| meta(*from, *to)).collect();
        let metas: Vec<&BlockMeta> = metas.iter().collect();
        plan(&metas, &level_ranges(&Limits::default()), |_| true)
    }

    #[test]
    fn block_ranges_triple_up_to_tenth_of_retention() {
        let hours = |retention: i64| -> Vec<i64> {
            let limits = Limits { retention: retention * HOUR, ..Limits::default() };
            level_ranges(&limits).iter().map(|s| s / HOUR).collect()
        };
        assert_eq!(hours(15 * 24), [2, 6, 18]);
        assert_eq!(hours(1), [2]);
        assert_eq!(hours(100_000), [2, 6, 18, 54, 162, 486]);
    }

    #[test]
    fn full_or_closed_ranges_are_compacted() {
        assert_eq!(plan_for(&[]), None);
        assert_eq!(plan_for(&[(0, 2), (2, 4), (4, 6)]), None, "the newest stays");
        assert_eq!(plan_for(&[(0, 2), (2, 4), (4, 6), (6, 8)]), Some(vec![0, 1, 2]));
        // There is a gap, but no more blocks will arrive before hour 6.
        assert_eq!(plan_for(&[(0, 2), (4, 6), (6, 8)]), Some(vec![0, 1]));
        assert_eq!(plan_for(&[(2, 4), (6, 8), (12, 14)]), None);
        assert_eq!(plan_for(&[(0, 6), (6, 12), (12, 18), (18, 20)]), Some(vec![0, 1, 2]));
        assert_eq!(plan_for(&[(0, 18), (18, 36), (36, 54), (54, 56)]), None, "large enough");
    }

    #[test]
    fn ineligible_group_does_not_block_others() {
        let metas: Vec<BlockMeta> = (0..8).map(|n| meta(n * 2, n * 2 + 2)).collect();
        let metas: Vec<&BlockMeta> = metas.iter().collect();
        let spans = level_ranges(&Limits::default());
        assert_eq!(plan(&metas, &spans, |group| group[0] > 0), Some(vec![3, 4, 5]));
        assert_eq!(plan(&metas, &spans, |_| false), None);
    }

    #[test]
    fn overlapping_blocks_are_compacted_first() {
        assert_eq!(plan_for(&[(0, 2), (2, 4), (3, 4), (4, 6), (6, 8)]), Some(vec![1, 2]));
        assert_eq!(plan_for(&[(0, 2), (0, 2)]), Some(vec![0, 1]));
        // An imported block that crosses a range boundary is merged into a larger range.
        assert_eq!(plan_for(&[(0, 5), (5, 7), (7, 9), (14, 16)]), None);
        assert_eq!(plan_for(&[(0, 5), (5, 7), (7, 9), (20, 22)]), Some(vec![0, 1, 2]));
    }
}
