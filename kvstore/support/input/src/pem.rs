//! Certificates and private keys in PEM. The functions return clean PEM for a TLS library, whose own errors name no line and can
//! quote a key.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::secrets::trim;
use crate::text::{self, MAX_SMALL_FILE};

const PASSPHRASE: &str = "the key has a passphrase: remove it with `openssl pkey -in FILE -out NEW_FILE`";

/// Returns the certificates in a file.
///
/// # Errors
/// Those of [`text::read_bytes`] and [`certificates`].
pub fn read_certificates(path: &Path) -> io::Result<String> {
    certificates(&text::read_bytes(path, MAX_SMALL_FILE)?)
}

/// Returns the certificates in the contents of a file.
///
/// # Errors
/// There is none, or one is damaged.
pub fn certificates(bytes: &[u8]) -> io::Result<String> {
    sections(bytes, &["CERTIFICATE"], "x509")
}

/// Returns the private keys in the contents of a file.
///
/// # Errors
/// There is none, or one is damaged or has a passphrase.
pub fn private_keys(bytes: &[u8]) -> io::Result<String> {
    sections(bytes, &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"], "pkey")
}

/// Returns the sections with one of these labels. `converter` is the command of OpenSSL that reads their binary form.
fn sections(bytes: &[u8], labels: &[&str], converter: &str) -> io::Result<String> {
    let refuse = |message: String| Err(io::Error::new(ErrorKind::InvalidData, message));
    let bytes = text::take(text::decoding(bytes), MAX_SMALL_FILE)?;
    // The text between the sections can have any encoding.
    let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
    // `cat` joins two files on one line if the first has no line end.
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    let mut clean = String::new();
    let mut open = None;
    for (number, line) in (1usize..).zip(text.split(['\n', '\r']).map(trim)) {
        match open {
            None => {
                let Some((label, rest)) = line.strip_prefix("-----BEGIN ").and_then(|rest| rest.split_once("-----"))
                else {
                    continue;
                };
                if !labels.contains(&label) {
                    continue;
                }
                if !rest.is_empty() {
                    return refuse(format!(
                        "line {number} continues after `-----BEGIN {label}-----`: restore its line breaks"
                    ));
                }
                open = Some((number, label));
            }
            Some((_, label)) if line.starts_with(&format!("-----END {label}-----")) => open = None,
            Some(_) if line.starts_with("-----") => break,
            Some(_) if line.contains(",ENCRYPTED") => return refuse(PASSPHRASE.to_owned()),
            Some(_) if line.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/= \t".contains(&b)) => {}
            Some(_) => return refuse(format!("line {number} has a character that is not Base64: copy the file again")),
        }
        clean.extend([line, "\n"]);
    }
    match open {
        Some((number, label)) => {
            refuse(format!("the section in line {number} lacks `-----END {label}-----`: copy the file again"))
        }
        None if !clean.is_empty() => Ok(clean),
        None if text.contains(&format!("BEGIN ENCRYPTED {}", labels[0])) => refuse(PASSPHRASE.to_owned()),
        None => refuse(format!(
            "no line is `-----BEGIN {}-----`: name the right file, or convert it with `openssl {converter} -inform der -in FILE`",
            labels[0]
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nQUJD\nRA==\n-----END CERTIFICATE-----\n";
    const KEY: &str = "-----BEGIN EC PRIVATE KEY-----\nc2VjcmV0\n-----END EC PRIVATE KEY-----\n";

    #[test]
    fn edited_and_joined_files_give_the_same_sections() {
        let two = CERTIFICATE.repeat(2);
        let utf16: Vec<_> = format!("\u{feff}{two}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let disabled = format!("# {}\n", CERTIFICATE.replace('\n', "\n# "));
        for bytes in [
            format!("\u{feff}{CERTIFICATE}").repeat(2).into_bytes(),
            two.replace('\n', " \t\r\n    ").into_bytes(),
            format!("{disabled}{CERTIFICATE}{KEY}{}", CERTIFICATE.trim_end()).into_bytes(),
            [&b"friendlyName: Zo\xeb\n"[..], two.as_bytes()].concat(),
            CERTIFICATE.trim_end().repeat(2).into_bytes(),
            utf16,
        ] {
            assert_eq!(certificates(&bytes).unwrap(), two);
        }
        assert_eq!(private_keys(format!("{CERTIFICATE}{KEY}").as_bytes()).unwrap(), KEY);
    }

    #[test]
    fn a_damaged_key_is_refused_with_its_cause_and_is_not_quoted() {
        for (text, cause) in [
            (KEY.replace('\n', "\\n"), "line 1 continues"),
            (KEY.replace("V0", "V0\u{200b}"), "line 2 has a character"),
            (format!("\n{}", &KEY[..40]), "line 2 lacks"),
            (KEY.replace("EC", "ENCRYPTED"), "passphrase"),
            (KEY.replace("c2", "Proc-Type: 4,ENCRYPTED\nc2"), "passphrase"),
            (CERTIFICATE.to_owned(), "no line is `-----BEGIN PRIVATE KEY-----`"),
        ] {
            let said = private_keys(text.as_bytes()).unwrap_err().to_string();
            assert!(said.contains(cause) && !said.contains("c2Vj"), "{said}");
        }
    }
}
