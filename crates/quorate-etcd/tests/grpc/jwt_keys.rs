//! The files of the keys for JSON web tokens, as editors and shells leave them.

use std::time::Duration;

use quorate_etcd::grpc::JwtKeys;

const SEC1: &str = include_str!("../fixtures/jwt/sec1");
const PKCS8: &str = include_str!("../fixtures/jwt/pkcs8");
const PUBLIC: &str = include_str!("../fixtures/jwt/sec1.pub");
const OTHER: &str = include_str!("../fixtures/jwt/other.pub");

fn load(private: Option<&str>, public: &str) -> Result<(), String> {
    let private = private.map(str::as_bytes);
    let keys = JwtKeys::new("ES256", private, Some(public.as_bytes()), Duration::from_secs(1));
    keys.map(drop).map_err(|error| format!("{error:#}"))
}

#[test]
fn typed_forms_of_a_key_mean_the_clean_key() {
    let forms: [fn(&str) -> String; 7] = [
        |key| key.replace('\n', "\r\n"),
        |key| format!("\u{feff}{key}"),
        |key| format!("  {}", key.replace('\n', "\n  ")),
        |key| key.replace('\n', "\n\n"),
        |key| key.replace('\n', " "),
        |key| key.trim_end().to_owned(),
        |key| format!("# {}\n{key}", OTHER.replace('\n', "\n# ")),
    ];
    for form in forms {
        for private in [SEC1, PKCS8].map(form) {
            assert_eq!(load(Some(&private), &form(PUBLIC)), Ok(()), "{private}");
        }
    }
    let pair = format!("{}{PKCS8}", PUBLIC.trim_end());
    assert_eq!(load(Some(&pair), &pair), Ok(()));
}

#[test]
fn no_section_of_a_file_of_keys_is_ignored() {
    for (public, cause) in [
        (format!("{PUBLIC}{OTHER}"), "has 2 keys"),
        (format!("{PUBLIC}{}", OTHER.split_at(60).0), "has no line END"),
    ] {
        let result = load(None, &public);
        assert!(result.as_ref().is_err_and(|error| error.contains(cause)), "{result:?}");
    }
}
