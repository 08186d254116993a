//! A reproducible zip writer, with entries in insertion order and one timestamp.

use super::gzip;
use synod_formats::date_time;

/// The lowest zip version that supports deflate.
const VERSION: u16 = 20;
const DEFLATE: u16 = 8;
/// Sizes of gzip's header and trailer.
const GZIP_HEAD: usize = 10;
const GZIP_TAIL: usize = 8;

/// A zip archive being built.
pub struct Zip {
    bytes: Vec<u8>,
    /// The central directory.
    central_directory: Vec<u8>,
    files: u16,
    /// Time and date in DOS format.
    time: [u16; 2],
}

impl Zip {
    /// Creates an archive whose entries all have modification time `time`, in Unix seconds. The
    /// format cannot go earlier than 1980.
    pub fn new(time: u64) -> Zip {
        let time = date_time(time.max(315_532_800) as i64 * 1_000);
        let [month, day, hour, minute, second] =
            [time.month(), time.day(), time.hour(), time.minute(), time.second()].map(|n| n as u16);
        let clock = hour << 11 | minute << 5 | (second / 2);
        let day = (time.year() as u16 - 1980) << 9 | month << 5 | day;
        Zip { bytes: Vec::new(), central_directory: Vec::new(), files: 0, time: [clock, day] }
    }

    /// Adds a file with the given permissions.
    pub fn file(&mut self, path: &str, mode: u32, text: &[u8]) -> Result<(), String> {
        let too_large = |_| format!("{path}: the archive would be larger than 4 GiB");
        let packed = gzip(text)?;
        let end = packed.len().checked_sub(GZIP_TAIL).filter(|end| *end > GZIP_HEAD);
        // Without a file name, the gzip header has no optional fields.
        let end = end.filter(|_| packed[3] == 0).ok_or("gzip wrote what is not known here")?;
        let deflated = &packed[GZIP_HEAD..end];
        let sum = &packed[end..end + 4];
        let header_offset = u32::try_from(self.bytes.len()).map_err(too_large)?;

        // Fields shared by the local header and the central directory.
        let mut common_fields = Vec::new();
        for number in [VERSION, 0, DEFLATE, self.time[0], self.time[1]] {
            common_fields.extend(number.to_le_bytes());
        }
        common_fields.extend(sum);
        for size in [deflated.len(), text.len()] {
            common_fields.extend(u32::try_from(size).map_err(too_large)?.to_le_bytes());
        }
        common_fields.extend((path.len() as u16).to_le_bytes());
        common_fields.extend([0; 2]);

        self.bytes.extend(b"PK\x03\x04");
        self.bytes.extend(&common_fields);
        self.bytes.extend(path.as_bytes());
        self.bytes.extend(deflated);

        const UNIX: u16 = 3 << 8;
        const PLAIN_FILE: u32 = 0o100_000;
        self.central_directory.extend(b"PK\x01\x02");
        self.central_directory.extend((UNIX | VERSION).to_le_bytes());
        self.central_directory.extend(&common_fields);
        // No comment, disk 0, no internal attributes.
        self.central_directory.extend([0; 6]);
        self.central_directory.extend(((PLAIN_FILE | mode) << 16).to_le_bytes());
        self.central_directory.extend(header_offset.to_le_bytes());
        self.central_directory.extend(path.as_bytes());
        self.files += 1;
        Ok(())
    }

    /// Returns the finished archive.
    pub fn finish(mut self) -> Result<Vec<u8>, String> {
        let directory_offset =
            u32::try_from(self.bytes.len()).map_err(|_| "the archive is larger than 4 GiB")?;
        self.bytes.extend(&self.central_directory);
        self.bytes.extend(b"PK\x05\x06\0\0\0\0");
        self.bytes.extend(self.files.to_le_bytes());
        self.bytes.extend(self.files.to_le_bytes());
        self.bytes.extend((self.central_directory.len() as u32).to_le_bytes());
        self.bytes.extend(directory_offset.to_le_bytes());
        self.bytes.extend([0; 2]);
        Ok(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::Zip;
    use std::process::Command;

    #[test]
    fn python_zipfile_reads_the_archive() {
        let write = || {
            let mut zip = Zip::new(1_700_000_001);
            zip.file("bin/a", 0o755, b"program").unwrap();
            zip.file("b", 0o644, &[b'x'; 70_000]).unwrap();
            zip.finish().unwrap()
        };
        let archive = write();
        assert_eq!(archive, write());
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.zip"), archive).unwrap();
        let list = "import zipfile\n\
                    z = zipfile.ZipFile('a.zip')\n\
                    assert z.testzip() is None and z.read('bin/a') == b'program'\n\
                    for i in z.infolist():\n \
                    print(i.filename, oct(i.external_attr >> 16), i.file_size, *i.date_time)";
        let out = Command::new("python3").args(["-c", list]).current_dir(&dir).output();
        let out = out.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&out.stdout),
            "bin/a 0o100755 7 2023 11 14 22 13 20\nb 0o100644 70000 2023 11 14 22 13 20\n",
            "{}",
            String::from_utf8_lossy(&out.stderr)
        );
    }
}
