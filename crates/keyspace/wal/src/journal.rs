//! Appending, rolling over to the next segment, recycling, recovery.

use crate::disk::Disk;
use crate::error::JournalError;
use crate::format::{
    FOOTER_CELL, FOOTER_LEN, Record, SEGMENT_HEADER_LEN, SegmentHeader, SegmentId, VERSION,
    VERSION_OLDEST, record_size, this_release,
};
use crate::scan::{SegmentScan, SegmentTail, scan_segment, segment_name, segment_number};
use crate::sectors::{
    SECTOR_BYTES, SECTOR_DATA_BYTES, Sectors, capacity, physical_offset, stamp_sectors,
};
use crate::segment_mark::SegmentMark;
use std::io;
use synod_base::is_planted;

/// Sizes of a journal.
#[derive(Clone, Debug)]
pub struct JournalOptions {
    /// The segment size, which also limits the batch size. Reasonable values are 1 MiB to 1 GiB.
    pub segment_bytes: u64,
    /// Maximum number of dropped segments kept for reuse, so that their blocks need not be
    /// allocated again. Each takes a segment's size on disk.
    pub spares_max: usize,
}

impl Default for JournalOptions {
    fn default() -> JournalOptions {
        JournalOptions { segment_bytes: 16 << 20, spares_max: 2 }
    }
}

/// The result of journal recovery.
#[derive(Debug, Default)]
pub struct Recovery {
    /// The records of all complete batches, oldest first.
    pub records: Vec<Record>,
    /// The file and offset of a torn tail that was truncated.
    pub truncated_at: Option<(String, u64)>,
}

/// A journal open for appending. One owner; blocking calls.
pub struct Journal<D: Disk> {
    disk: D,
    node: u64,
    options: JournalOptions,
    /// The format version for new segments.
    version: u32,
    /// The format version of the last segment, or 0 if its header is not written yet.
    last_version: u32,
    /// Live segments, oldest first; the last one is written to.
    segments: Vec<u64>,
    spares: Vec<String>,
    mark: SegmentMark,
    /// The offset of the next batch in the last segment, or 0 if its header is not written yet.
    end: usize,
    /// The logical capacity of the last segment, which may differ from the configured size.
    end_capacity: usize,
    last_crc: u32,
    next_batch: u64,
    buffer: Vec<u8>,
    /// `buffer` with sector stamps, as written to disk.
    stamped: Vec<u8>,
    closed: bool,
}

pub(crate) fn io_error(
    operation: &'static str,
    file: &str,
) -> impl FnOnce(io::Error) -> JournalError {
    let file = file.to_owned();
    move |source| JournalError::Io { operation, file, source }
}

/// Returns the spare files that have the configured segment size, and deletes the other spares.
fn usable_spares(
    disk: &mut impl Disk,
    names: Vec<String>,
    segment_bytes: u64,
) -> Result<Vec<String>, JournalError> {
    let mut spares = names;
    spares.retain(|name| name.ends_with(".spare"));
    let mut usable = Vec::new();
    for spare in spares {
        if disk.len(&spare).map_err(io_error("looking at", &spare))? == segment_bytes {
            usable.push(spare);
        } else {
            disk.remove(&spare).map_err(io_error("removing", &spare))?;
        }
    }
    Ok(usable)
}

impl<D: Disk> Journal<D> {
    /// Opens the journal in `disk` and recovers its records. Every checksum covers `node`.
    pub fn open(
        disk: D,
        node: u64,
        options: JournalOptions,
    ) -> Result<(Journal<D>, Recovery), JournalError> {
        let mut records = Vec::new();
        let opened = Journal::open_each(disk, node, options, |_, record| records.push(record));
        opened.map(|(journal, recovery)| (journal, Recovery { records, ..recovery }))
    }

    /// Opens the journal like [`Journal::open`], but passes each record and its segment to `visit`,
    /// so that only one segment is in memory. An error may follow records that were already passed.
    pub fn open_each(
        mut disk: D,
        node: u64,
        options: JournalOptions,
        mut visit: impl FnMut(u64, Record),
    ) -> Result<(Journal<D>, Recovery), JournalError> {
        let names = disk.list().map_err(io_error("listing", "the directory"))?;
        let mut segments: Vec<u64> = names.iter().filter_map(|n| segment_number(n)).collect();
        segments.sort_unstable();
        let mark = SegmentMark::open(&mut disk, &names, node)?;
        let spares = usable_spares(&mut disk, names, options.segment_bytes)?;
        let mut journal = Journal {
            disk,
            node,
            options,
            version: VERSION,
            last_version: 0,
            segments: Vec::new(),
            spares,
            mark,
            end: 0,
            end_capacity: 0,
            last_crc: 0,
            next_batch: 1,
            buffer: Vec::new(),
            stamped: Vec::new(),
            closed: false,
        };
        let mut recovery = Recovery::default();
        for (i, &segment) in segments.iter().enumerate() {
            let is_last = i + 1 == segments.len();
            let records = journal.recover_segment(segment, is_last, &mut recovery)?;
            records.into_iter().for_each(|record| visit(segment, record));
        }
        journal.mark.check(&segments)?;
        let last = segments.last().copied().unwrap_or(journal.mark.reached);
        // Initialize the mark of a journal that lacks one. The last segment may still be unused.
        let last_written =
            if journal.end > 0 { last } else { segments.iter().rev().nth(1).copied().unwrap_or(0) };
        if last_written > journal.mark.reached {
            journal.mark.set_first(&mut journal.disk, segments[0])?;
            journal.mark.advance(&mut journal.disk, last_written)?;
        }
        if journal.segments.is_empty() {
            journal.add_segment(last + 1)?;
        }
        Ok((journal, recovery))
    }

    fn recover_segment(
        &mut self,
        segment: u64,
        is_last: bool,
        recovery: &mut Recovery,
    ) -> Result<Vec<Record>, JournalError> {
        let file = segment_name(segment);
        let bytes = self.disk.read(&file).map_err(io_error("reading", &file))?;
        let scan = scan_segment(&bytes).map_err(|version| JournalError::Foreign {
            file: file.clone(),
            reason: version.to_string(),
        })?;
        if scan.header.is_none_or(|h| h.segment != segment) {
            return self.recover_unwritten(segment, is_last, file).map(|()| Vec::new());
        }
        self.check_continuity(&file, &scan, segment)?;
        match &scan.tail {
            SegmentTail::Corrupt { offset, reason } => {
                if !is_planted("journal: damage in the middle is cut off as a torn tail") {
                    return Err(JournalError::Corrupt {
                        file,
                        offset: *offset,
                        reason: reason.clone(),
                    });
                }
            }
            SegmentTail::Torn { offset }
                if !is_last
                    && !is_planted("journal: damage in the middle is cut off as a torn tail") =>
            {
                let reason =
                    "a batch is missing at the end of a segment that is not the last".into();
                return Err(JournalError::Corrupt { file, offset: *offset, reason });
            }
            SegmentTail::Torn { offset } => {
                self.rewrite_tail(&file, &bytes, &scan)?;
                recovery.truncated_at = Some((file, *offset));
            }
            SegmentTail::Clean if is_last => self.rewrite_tail(&file, &bytes, &scan)?,
            SegmentTail::Clean => {}
        }
        self.segments.push(segment);
        (self.end, self.end_capacity) = (scan.end, capacity(bytes.len()));
        self.last_version = scan.header.map_or(0, |h| h.version);
        self.last_crc = scan.last_crc;
        self.next_batch = scan.next_batch;
        Ok(scan.batches.into_iter().flat_map(|b| b.records).collect())
    }

    /// Recovers a segment without a header of its own, which was created but never written.
    fn recover_unwritten(
        &mut self,
        segment: u64,
        is_last: bool,
        file: String,
    ) -> Result<(), JournalError> {
        if !is_last || self.mark.has_reached(segment) {
            let reason = "the header is unreadable, and later records were acknowledged".into();
            return Err(JournalError::Corrupt { file, offset: 0, reason });
        }
        let bytes = self.disk.read(&file).map_err(io_error("reading", &file))?;
        let sectors = Sectors::read(&bytes);
        let segment_id = SegmentId { node: self.node, segment };
        let mut pos = SEGMENT_HEADER_LEN;
        let mut later = false;
        while pos < sectors.data.len() {
            match segment_id.read_record_since(&sectors.data, pos, 1) {
                Some(raw) => {
                    later |= raw.batch > self.next_batch;
                    pos = raw.next;
                }
                None => pos += 8,
            }
        }
        // The first append can have been acknowledged only if the header's sector was written.
        if later || sectors.all_written(0, SEGMENT_HEADER_LEN, self.next_batch) {
            let reason = "the segment's header was written but cannot be read".into();
            return Err(JournalError::Corrupt { file, offset: 0, reason });
        }
        self.wipe(&file, bytes.len(), 0, 0)?;
        self.segments.push(segment);
        (self.end, self.end_capacity, self.last_version) = (0, capacity(bytes.len()), 0);
        Ok(())
    }

    /// Makes the readable part of the last segment durable, and erases the rest.
    ///
    /// The previous process may have exited between the write and the sync of its last batch, or
    /// *because* that sync failed. After a failed sync the kernel marks the pages clean: they stay
    /// readable, but another sync ignores them and a power loss discards them. So this rewrites the
    /// last batch (earlier ones were synced before it began) and everything after it, since an
    /// earlier wipe may not have been durable either.
    fn rewrite_tail(
        &mut self,
        file: &str,
        bytes: &[u8],
        scan: &SegmentScan,
    ) -> Result<(), JournalError> {
        if is_planted("journal: data from a failed sync is trusted after a restart")
            && scan.tail == SegmentTail::Clean
        {
            return self.disk.sync(file).map_err(io_error("syncing", file));
        }
        // The first batch was written together with the segment's header.
        let from = match scan.batches.as_slice() {
            [_, .., batch] => batch.offset as usize / SECTOR_BYTES * SECTOR_BYTES,
            _ => 0,
        };
        self.disk
            .write_at(file, from as u64, &bytes[from..physical_offset(scan.end)])
            .map_err(io_error("writing again", file))?;
        self.wipe(file, bytes.len(), scan.end, scan.next_batch - 1)
    }

    /// Zeroes the file from `end` on, so that fragments of a torn batch cannot reappear after a
    /// later batch. The sector at `end` keeps the last batch's stamp.
    fn wipe(
        &mut self,
        file: &str,
        file_bytes: usize,
        end: usize,
        last_batch: u64,
    ) -> Result<(), JournalError> {
        let mut offset = physical_offset(end);
        if !end.is_multiple_of(SECTOR_DATA_BYTES) {
            stamp_sectors(&mut self.stamped, end, &[], last_batch);
            self.disk
                .write_at(file, offset as u64, &self.stamped)
                .map_err(io_error("wiping", file))?;
            offset += self.stamped.len();
        }
        let zeros = vec![0; file_bytes.saturating_sub(offset).min(1 << 20)];
        while offset < file_bytes {
            let n = zeros.len().min(file_bytes - offset);
            self.disk
                .write_at(file, offset as u64, &zeros[..n])
                .map_err(io_error("wiping", file))?;
            offset += n;
        }
        self.disk.sync(file).map_err(io_error("syncing", file))
    }

    fn check_continuity(
        &self,
        file: &str,
        scan: &SegmentScan,
        segment: u64,
    ) -> Result<(), JournalError> {
        let Some(header) = scan.header else {
            return Ok(());
        };
        if header.node != self.node {
            return Err(JournalError::Foreign {
                file: file.to_owned(),
                reason: format!("the journal of node {:x}, not of {:x}", header.node, self.node),
            });
        }
        let Some(&before) = self.segments.last() else {
            return Ok(());
        };
        let is_contiguous = is_planted("journal: damage in the middle is cut off as a torn tail")
            || before + 1 == segment
                && header.first_batch == self.next_batch
                && header.prev_crc == self.last_crc;
        if is_contiguous {
            return Ok(());
        }
        let reason = format!(
            "the segment begins at batch {}, but the previous segment ends before batch {}",
            header.first_batch, self.next_batch
        );
        Err(JournalError::Corrupt { file: file.to_owned(), offset: 0, reason })
    }

    /// Sets the format version of new segments, so that tests can write each format. The next
    /// append rolls over if the current segment has another version. Clamped between
    /// [`VERSION_OLDEST`] and [`VERSION`].
    pub fn set_version(&mut self, version: u32) {
        self.version = version.clamp(VERSION_OLDEST, VERSION);
    }

    /// Returns the segment that currently receives appends.
    pub fn segment(&self) -> u64 {
        self.segments.last().copied().unwrap_or(0)
    }

    /// Returns the maximum payload size of a single-record batch.
    pub fn record_bytes_max(&self) -> usize {
        self.segment_capacity() - SEGMENT_HEADER_LEN - record_size(0) - FOOTER_LEN
    }

    /// Returns the logical capacity of a segment.
    fn segment_capacity(&self) -> usize {
        capacity(self.options.segment_bytes as usize)
    }

    /// Appends the records as one batch and makes them durable. Returns the
    /// segment that holds them. On an error nothing more can be appended.
    pub fn append<'a>(
        &mut self,
        records: impl Iterator<Item = (u32, &'a [u8])> + Clone,
    ) -> Result<u64, JournalError> {
        if self.closed {
            return Err(JournalError::Closed);
        }
        let result = self.try_append(records);
        self.closed = result.is_err();
        result
    }

    fn try_append<'a>(
        &mut self,
        records: impl Iterator<Item = (u32, &'a [u8])> + Clone,
    ) -> Result<u64, JournalError> {
        let bytes: usize =
            records.clone().map(|(_, b)| record_size(b.len())).sum::<usize>() + FOOTER_LEN;
        let max_bytes = self.segment_capacity() - SEGMENT_HEADER_LEN;
        if bytes > max_bytes {
            return Err(JournalError::TooLarge { bytes, max_bytes });
        }
        let start = self.end.max(SEGMENT_HEADER_LEN);
        let version_differs = self.last_version != 0 && self.last_version != self.version;
        if version_differs || start + bytes > self.end_capacity {
            self.add_segment(self.segment() + 1)?;
        }
        let segment = self.segment();
        let segment_id = SegmentId { node: self.node, segment };
        self.buffer.clear();
        let base = self.end as u64;
        if self.end == 0 {
            let header = SegmentHeader {
                version: self.version,
                writer: this_release(),
                node: self.node,
                segment,
                first_batch: self.next_batch,
                prev_crc: self.last_crc,
                sectors: (self.end_capacity / SECTOR_DATA_BYTES) as u32,
            };
            self.buffer.extend_from_slice(&header.encode());
            self.last_version = self.version;
        }
        let mut count = 0u32;
        let mut chain = self.last_crc;
        for (cell, payload) in records {
            chain = segment_id.append_record(
                &mut self.buffer,
                base,
                self.next_batch,
                chain,
                cell,
                payload,
            );
            count += 1;
        }
        let mut footer = [0u8; 8];
        footer[..4].copy_from_slice(&count.to_le_bytes());
        footer[4..].copy_from_slice(&self.last_crc.to_le_bytes());
        chain = segment_id.append_record(
            &mut self.buffer,
            base,
            self.next_batch,
            chain,
            FOOTER_CELL,
            &footer,
        );
        let file = segment_name(segment);
        stamp_sectors(&mut self.stamped, self.end, &self.buffer, self.next_batch);
        self.disk
            .write_at(&file, physical_offset(self.end) as u64, &self.stamped)
            .map_err(io_error("writing", &file))?;
        if !is_planted("journal: a batch is not synced") {
            self.disk.sync(&file).map_err(io_error("syncing", &file))?;
        }
        self.mark.advance(&mut self.disk, segment)?;
        self.end = base as usize + self.buffer.len();
        self.last_crc = chain;
        self.next_batch += 1;
        if self.buffer.capacity() > 4 << 20 {
            (self.buffer, self.stamped) = (Vec::new(), Vec::new());
        }
        Ok(segment)
    }

    fn add_segment(&mut self, segment: u64) -> Result<(), JournalError> {
        let file = segment_name(segment);
        match self.spares.pop() {
            Some(spare) => self.disk.rename(&spare, &file).map_err(io_error("reusing", &spare))?,
            None => {
                // Use a temporary name, so that a partially created file is never taken for a
                // segment.
                let temporary = format!("{segment:016x}.making");
                self.disk
                    .create(&temporary, self.options.segment_bytes)
                    .map_err(io_error("creating", &temporary))?;
                self.disk.rename(&temporary, &file).map_err(io_error("naming", &temporary))?;
            }
        }
        self.segments.push(segment);
        (self.end, self.end_capacity, self.last_version) = (0, self.segment_capacity(), 0);
        Ok(())
    }

    /// Drops the segments older than `segment`, but never the current one.
    pub fn drop_before(&mut self, segment: u64) -> Result<(), JournalError> {
        let keep_index = self.segments.partition_point(|s| *s < segment);
        let first = self.segments[keep_index.min(self.segments.len() - 1)];
        self.mark.set_first(&mut self.disk, first)?;
        while self.segments[0] < first {
            let file = segment_name(self.segments[0]);
            if self.spares.len() < self.options.spares_max {
                let spare = format!("{:016x}.spare", self.segments[0]);
                self.disk.rename(&file, &spare).map_err(io_error("keeping", &file))?;
                self.spares.push(spare);
            } else {
                self.disk.remove(&file).map_err(io_error("removing", &file))?;
            }
            self.segments.remove(0);
        }
        Ok(())
    }

    /// Returns a name for a spare segment if none is left and the current segment is half full,
    /// unused or the only one. Create the file at segment size with [`Disk::create`] and pass it to
    /// [`Journal::add_spare`], so that appends never wait for allocation.
    pub fn spare_to_create(&self) -> Option<String> {
        let is_half_full = self.end * 2 >= self.end_capacity;
        let is_unused_or_only = self.end == 0 || self.segments.len() == 1;
        let needs_spare = self.spares.is_empty() && (is_half_full || is_unused_or_only);
        needs_spare.then(|| format!("{:016x}-{}.spare", self.segment(), self.next_batch))
    }

    /// Adds a preallocated segment file.
    pub fn add_spare(&mut self, name: String) {
        self.spares.push(name);
    }

    /// Returns the live segments, oldest first.
    pub fn segments(&self) -> &[u64] {
        &self.segments
    }

    /// Closes the journal and returns its disk.
    pub fn into_disk(self) -> D {
        self.disk
    }
}
