//! Splits the input by line count, for inputs where each line names a unit of work, such as a file
//! or a setting.

use crate::input;
use crate::prepare::JobError;
use crate::program::FeedError;
use synod_mapreduce::{Compression, FailureCause, FileRange, InputFile, InputSplit, MAPS_MAX};
use synod_s3_client::S3Client;

/// Returns the start offset of each batch of `lines` lines. Stops early once there are more than
/// `MAPS_MAX` batches.
fn split_offsets(
    file_range: &FileRange,
    lines: u32,
    s3: Option<&S3Client>,
) -> Result<Vec<u64>, JobError> {
    let mut starts = Vec::new();
    let mut seen = 0_u64;
    let mut begins = true;
    let mut on_chunk = |text: &[u8]| {
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            if begins && seen.is_multiple_of(u64::from(lines)) {
                let digits = line.iter().take_while(|byte| byte.is_ascii_digit());
                starts.push(digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0')));
            }
            begins = line.ends_with(b"\n");
            seen += u64::from(begins);
        }
        if starts.len() > MAPS_MAX { Err(FeedError::Closed) } else { Ok(()) }
    };
    match input::read(std::slice::from_ref(file_range), true, s3, &|_| {}, &mut on_chunk) {
        Err(FeedError::Failed(FailureCause::Final { error } | FailureCause::Other { error })) => {
            Err(JobError::Io(error))
        }
        _ => Ok(starts),
    }
}

/// Creates one split per `lines` lines of each file.
pub fn split_by_lines(
    sources: &[InputFile],
    lines: u32,
    s3: Option<&S3Client>,
) -> Result<Vec<InputSplit>, JobError> {
    let mut splits = Vec::new();
    for InputFile { path, bytes, etag } in sources {
        if Compression::from_path(path).is_some() {
            let reason = "a compressed file cannot be split by lines; decompress it first";
            return Err(JobError::Input(format!("{path}: {reason}")));
        }
        let file_range =
            FileRange { path: path.clone(), start: 0, end: *bytes, etag: etag.clone() };
        let starts = split_offsets(&file_range, lines, s3)?;
        let ends = starts.iter().skip(1).chain([bytes]);
        let piece = |(start, end): (&u64, &u64)| FileRange {
            start: *start,
            end: *end,
            ..file_range.clone()
        };
        splits.extend(starts.iter().zip(ends).map(|range| InputSplit(vec![piece(range)])));
        if splits.len() > MAPS_MAX {
            let reason = format!(
                "a job can have at most {MAPS_MAX} map tasks: use more than {lines} lines per task"
            );
            return Err(JobError::Input(reason));
        }
    }
    if splits.is_empty() {
        return Err(JobError::Input(
            "the input has no lines, so there would be no map task".into(),
        ));
    }
    Ok(splits)
}
