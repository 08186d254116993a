use super::*;

fn parse(log: &str) -> Vec<LoggedError> {
    let mut parser = ErrorParser::default();
    let ended: Vec<_> = log.lines().filter_map(|line| parser.push(line).ended).collect();
    ended.into_iter().chain(parser.finish()).collect()
}

const DJANGO: &str = r#"Internal Server Error: /orders
Traceback (most recent call last):
  File "/usr/lib/python3/dist-packages/django/db/backends/utils.py", line 89, in _execute
    return self.cursor.execute(sql, params)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
psycopg2.errors.UndefinedColumn: column "note" does not exist
LINE 1: INSERT INTO "orders_order" ("shipped", "note") VALUES (false, NULL)
                                               ^


The above exception was the direct cause of the following exception:

Traceback (most recent call last):
  File "/app/orders/middleware.py", line 7, in __call__
    return self.next(request)
  File "/app/orders/views.py", line 41, in place_order
    order = Order.objects.create()
  File "/usr/lib/python3/dist-packages/django/db/utils.py", line 91, in __exit__
    raise dj_exc_value.with_traceback(traceback) from exc_value
django.db.utils.ProgrammingError: column "note" does not exist
LINE 1: INSERT INTO "orders_order" ("shipped", "note") VALUES (false, NULL)
"#;

/// Each trace, with its message and location.
const TRACES: [(&str, &str, &str); 10] = [
    (
        DJANGO,
        "django.db.utils.ProgrammingError: column \"note\" does not exist",
        "orders/views.py:41",
    ),
    (
        "  + Exception Group Traceback (most recent call last):\n\
         \x20 |   File \"/app/sync.py\", line 4, in main\n\
         \x20 | ExceptionGroup: 1 sub-exception\n\
         \x20 +-+---- 1 ----\n\
         \x20   | OSError: [Errno 28] No space left on device\n",
        "OSError: [Errno 28] No space left on device",
        "app/sync.py:4",
    ),
    (
        "12:00:01.000 [http-1] ERROR c.s.Api - request failed\n\
         java.lang.IllegalStateException: no cart\n\
         \tat org.hibernate.Session.get(Session.java:9)\n\
         \tat com.shop.Cart.load(Cart.java:12)\n\
         Caused by: java.net.ConnectException: Connection refused\n\
         \t... 7 more\n",
        "java.net.ConnectException: Connection refused",
        "Cart.java:12",
    ),
    (
        "Exception in thread \"main\" java.lang.OutOfMemoryError: Java heap space\n\
         \tat Main.main(Main.java:3)\n",
        "java.lang.OutOfMemoryError: Java heap space",
        "Main.java:3",
    ),
    (
        "TypeError: Cannot read properties of undefined (reading 'id')\n\
         \x20   at Layer.handle (/app/node_modules/express/lib/layer.js:95:5)\n\
         \x20   at price (/app/src/cart.js:8:21) {\n  code: 'E1'\n}\n",
        "TypeError: Cannot read properties of undefined (reading 'id')",
        "src/cart.js:8",
    ),
    (
        "panic: runtime error: index out of range [3] with length 1\n\n\
         goroutine 1 [running]:\n\
         panic({0x4a, 0xc0})\n\t/usr/local/go/src/runtime/panic.go:770 +0x132\n\
         main.(*Cart).Price(...)\n\t/src/shop/cart.go:9 +0x1d\n\
         created by main.main in goroutine 1\n\t/src/shop/main.go:4 +0x1a\n",
        "panic: runtime error: index out of range [3] with length 1",
        "shop/cart.go:9",
    ),
    (
        "/app/cart.rb:2:in `/': divided by 0 (ZeroDivisionError)\n\tfrom /app/main.rb:5:in `<main>'\n",
        "divided by 0 (ZeroDivisionError)",
        "app/cart.rb:2",
    ),
    (
        "PHP Fatal error:  Uncaught PDOException: no route in /srv/www/db.php:3\n\
         Stack trace:\n#0 /srv/www/index.php(7): open()\n#1 {main}\n  thrown in /srv/www/db.php on line 3\n",
        "PDOException: no route in /srv/www/db.php:3",
        "www/db.php:3",
    ),
    (
        "thread 'main' (7) panicked at src/main.rs:2:5:\nthe cart is empty\n\
         note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace\n",
        "panic: the cart is empty",
        "src/main.rs:2",
    ),
    (
        "2026-01-01 08:00:00.000 UTC [61] ERROR:  duplicate key value violates unique constraint \"u\"\n\
         2026-01-01 08:00:00.000 UTC [61] DETAIL:  Key (mail)=(a@b.c) already exists.\n\
         2026-01-01 08:00:00.000 UTC [61] STATEMENT:  INSERT INTO t\n\tVALUES ('ERROR')\n",
        "ERROR: duplicate key value violates unique constraint \"u\"",
        "",
    ),
];

#[test]
fn stack_trace_is_one_error_also_with_colours_and_crlf() {
    for (trace, message, location) in TRACES {
        let coloured: String = trace.lines().map(|l| format!("\x1b[1;31m{l}\x1b[0m\r\n")).collect();
        let errors = parse(&format!("starting\n{trace}{coloured}GET / 200\n"));
        let found: Vec<_> = errors.iter().map(|e| (&*e.message, &*e.location, &*e.text)).collect();
        assert_eq!(found, [(message, location, trace); 2]);
    }
}

#[test]
fn frames_make_the_line_before_them_an_error() {
    for (trace, message, location) in [
        (
            "2027-01-02 08:00:00 - Net::ReadTimeout - no answer:\n\
             \t/usr/lib/ruby/3.1.0/net/protocol.rb:219:in `rbuf_fill'\n\t/app/pay.rb:7:in `charge'\n",
            "Net::ReadTimeout - no answer",
            "app/pay.rb:7",
        ),
        (
            "WARN: Timeout: too slow\n/app/job.rb:3:in 'perform'\n",
            "WARN: Timeout: too slow",
            "app/job.rb:3",
        ),
        (
            "kotlin.Oops: no cart\n\tat com.shop.Cart.load(Cart.kt:12)\n",
            "kotlin.Oops: no cart",
            "Cart.kt:12",
        ),
        ("Timeout: too slow\n    at /app/src/pay.js:8:21\n", "Timeout: too slow", "src/pay.js:8"),
        (
            "** (exit) no process\n    (shop 0.1.0) lib/cart.ex:12: Cart.get/1\n",
            "(exit) no process",
            "",
        ),
        ("No cart\n   at Shop.Cart.Load() in /src/Cart.cs:line 3\n", "No cart", ""),
    ] {
        let errors = parse(&format!("starting\n{trace}GET / 200\n"));
        let found: Vec<_> = errors.iter().map(|e| (&*e.message, &*e.location, &*e.text)).collect();
        assert_eq!(found, [(message, location, trace)]);
    }
}

#[test]
fn indented_lines_that_are_no_frames_make_no_error() {
    for log in [
        "Listening on:\n  http://shop.example.com:8080/\n",
        "Peers:\n  db.local:5432\n",
        "The job runs\n  at 12:00 daily (UTC)\n",
        "main.work(0x1)\n\t/src/shop/main.go:4 +0x1a\n",
        "\"main\" waits\n   java.lang.Thread.State: WAITING\n\tat a.B.c(B.java:1)\n",
        "/app/a.rb:1:in 'b'\n/app/a.rb:2:in 'c'\n",
    ] {
        assert_eq!(parse(log), [], "{log}");
    }
}

#[test]
fn line_is_an_error_by_its_level_or_else_by_its_words() {
    for (line, message) in [
        (r#"{"level":"error","msg":"cannot pay","error":"EOF"}"#, Some("cannot pay: EOF")),
        (
            r#"{"level":50,"msg":"x","err":{"stack":"Error: gone\n  at a.js:1:2"}}"#,
            Some("Error: gone"),
        ),
        (r#"{"level":"info","msg":"the error is gone"}"#, None),
        (r#"ts=1 level=error msg="no \"db\"" err=EOF"#, Some(r#"no \"db\": EOF"#)),
        ("ts=1 level=warn msg=failed", None),
        (
            "2026/01/01 08:00:00 [error] 29#29: no live upstreams",
            Some("[error] 29#29: no live upstreams"),
        ),
        ("2026/01/01 08:00:00 [notice] 1#1: worker failed", None),
        ("[08:00:00: ERROR/MainProcess] no broker", Some("ERROR/MainProcess] no broker")),
        ("INFO retrying after ERROR 5", None),
        (r#"10.0.0.1 - - "GET /ERROR?level=error&x=FATAL HTTP/1.1" 404"#, None),
        ("request 3 failed: no pool", Some("request 3 failed: no pool")),
        ("E1229 09:00:00.123456 1 main.go:12] cannot list", Some("cannot list")),
        ("I1229 09:00:00.123456 1 main.go:12] a probe failed", None),
        (
            "ERROR at pg://a:p@ss@db/x db_password=pw",
            Some("ERROR at pg://a:***@db/x db_password=***"),
        ),
        ("ERROR Authorization: Bearer abc", Some("ERROR Authorization: Bearer ***")),
        ("12 sent, 0 failed", None),
        ("08:00:00 UTC [61] STATEMENT:  SELECT 'ERROR'", None),
        ("ErrorBoundary mounted ✓", None),
    ] {
        assert_eq!(parse(line).first().map(|error| &*error.message), message, "{line}");
    }
}

#[test]
fn id_ignores_data_and_line_numbers_but_not_the_type_or_the_file() {
    let id = |log: &str| parse(log)[0].id();
    let variant = |from, to| id(&DJANGO.replace(from, to));
    assert_eq!([variant("note", "price"), variant("line 41", "line 44")], [id(DJANGO), id(DJANGO)]);
    for (from, to) in [("ProgrammingError", "DataError"), ("views", "api"), ("exist", "fit")] {
        assert_ne!(variant(from, to), id(DJANGO), "{from}");
    }
    assert_eq!(id("ERROR can't find 'ann' after 3 s"), id("ERROR can't find 'bob' after 12 s"));
    assert_ne!(id("ERROR can't find 'ann'"), id("ERROR can't delete 'ann'"));
}

#[test]
fn trace_that_is_read_from_its_middle_makes_no_group_of_its_own() {
    let from = |marker| parse(&DJANGO[DJANGO.find(marker).unwrap()..]);
    assert_eq!(from("  File \"/usr")[0].id(), parse(DJANGO)[0].id());
    assert_eq!(from("  File \"/app"), []);
}

#[test]
fn any_mix_of_lines_gives_bounded_errors() {
    let all: String = TRACES.iter().map(|(trace, ..)| *trace).collect::<String>() + "é:(ü\x1b[";
    let pieces = Vec::from_iter(all.split_inclusive([' ', '\n']));
    let mut rng = synod_base::Rng::new(1);
    let noise: String =
        (0..50_000).map(|_| pieces[rng.below(pieces.len() as u64) as usize]).collect();
    let endless = format!("ERROR {}\n{}", "é".repeat(9_000), "  at x\n".repeat(9_000));
    let errors = parse(&format!("{noise}\n.\n.\n{endless}"));
    assert!(errors.len() > 100 && errors.last().unwrap().message.ends_with("é…"));
    for error in errors {
        assert!(error.message.len() <= MESSAGE_BYTES_MAX + 3 && error.text.len() <= TEXT_BYTES_MAX);
        assert_eq!(error.id().len(), 8);
    }
}

/// Chains whose deepest cause is `ROOT`.
const CHAINS: [&str; 12] = [
    "[2026-01-01 08:00:00] production.ERROR: no pay\n[stacktrace]\n#0 {main}\n\n\
     [previous exception] [object] (IOException(code: 0): ROOT at /a.php:3)\n[stacktrace]\n\"}\n",
    "Error: no pay\n  [cause]: [Error: ROOT] {\n    [cause]: [Error]\n  }\n}\n",
    "Traceback (most recent call last):\n  File \"a.py\", line 1\nOSError: ROOT\n\n\
     During handling of the above exception, another exception occurred:\n\n\
     Traceback (most recent call last):\n  File \"a.py\", line 2\nValueError: middle\n\n\
     The above exception was the direct cause of the following exception:\n\n\
     Traceback (most recent call last):\n  File \"a.py\", line 3\nRuntimeError: no pay\n",
    "a.PayException: no pay\nCaused by: a.IOException: middle\nCaused by: a.IOException: ROOT\n",
    "TypeError: fetch failed\n    at pay (a.js:1:2) {\n  [cause]: Error: ROOT\n      at b.js:1:2\n}\n",
    r#"{"level":50,"msg":"x","err":{"stack":"TypeError: fetch failed\ncaused by: Error: ROOT"}}"#,
    r#"{"level":50,"msg":"x","err":{"stack":"Error: x","cause":{"cause":{"message":"ROOT"}}}}"#,
    "ERROR cannot serve the page: place the order: charge the card: call the provider: dial tcp: ROOT",
    "a.rb:4:in 'pay': no pay (RuntimeError)\n\tfrom a.rb:9:in 'main'\na.rb:2:in 'get': ROOT (IOError)\n",
    "PHP Fatal error:  Uncaught Exception: ROOT in /a.php:3\nStack trace:\n#0 {main}\n\n\
     Next Exception: no pay in /a.php:5\nStack trace:\n#0 {main}\n",
    "Unhandled exception. System.Exception: no pay\n ---> System.IO.IOException: ROOT\n   at A.B()\n",
    "Error: no pay\n\nCaused by:\n    0: middle\n    1: ROOT\n",
];

#[test]
fn deepest_cause_is_quoted_and_separates_groups() {
    for chain in CHAINS {
        let [first, second] = ["no such host", "connection refused"].map(|cause| {
            let errors = parse(&chain.replace("ROOT", cause));
            assert!(errors.len() == 1 && errors[0].message.contains(cause), "{errors:?}");
            errors[0].id()
        });
        assert_ne!(first, second, "{chain}");
    }
}

#[test]
fn cause_is_masked_and_survives_a_long_wrapper_whose_id_is_kept() {
    let outer = format!("Error: {}", "long ".repeat(99));
    let error = parse(&format!("{outer}\n  [cause]: Error: pg://a:pw@db is down")).remove(0);
    assert!(error.message.ends_with("…; caused by Error: pg://a:***@db is down"), "{error:?}");
    assert_eq!(error.outer_id, parse(&outer)[0].id());
    let errors = parse("Error: Duplicate entry 'ann'\n  [cause]: Error: we have 'ann'");
    assert!(!errors[0].message.contains("ann"), "{errors:?}");
}

#[test]
fn data_is_no_cause() {
    for value in ["{ password: 'pw', status: 4 }", "{", "[ 'pw' ]", "undefined"] {
        assert_eq!(parse(&format!("Error: pay\n  [cause]: {value}"))[0].message, "Error: pay");
    }
    let start = PYTHON_TRACEBACK;
    let link = PYTHON_CHAINS[1];
    let miss = format!("{start}\nKeyError: 'token'\n\n{link}\n\n{start}\nOSError: gone");
    assert_eq!(parse(&miss)[0].message, "OSError: gone");
}

#[test]
fn letters_and_the_levels_of_php_and_mariadb_are_read() {
    for (line, message) in [
        ("08:00:00 a/b.go:4:Get() [E] Get: it is locked", Some("[E] Get: it is locked")),
        ("08:00:00 \x1b[1;31m[F]\x1b[0m no port", Some("[F] no port")),
        ("08:00:00 HTTPRequest [I] completed GET /, 500 Internal Server Error", None),
        ("GET /?sort[E]=1 200", None),
        ("List[T] failed", Some("List[T] failed")),
        ("08:00:00 0 [Note] InnoDB: a read failed", None),
        ("08:00:00 4 [ERROR] mariadbd: Disk is full", Some("[ERROR] mariadbd: Disk is full")),
        ("NOTICE: PHP message: PHP Parse error:  syntax", Some("PHP Parse error: syntax")),
        ("NOTICE: PHP message: PHP Deprecated:  old", None),
    ] {
        assert_eq!(parse(line).first().map(|error| &*error.message), message, "{line}");
    }
}

#[test]
fn line_of_apache_is_an_error_by_its_level_or_by_what_it_passes_on() {
    let message = |level: &str, text: &str| {
        let prefix = format!("[Thu Jan 01 08:00:00.1 2026] [{level}] [pid 7:tid 7] [client ::1:9]");
        parse(&format!("{prefix} {text}, referer: http://a/")).pop().map(|error| error.message)
    };
    for (level, text, is_error) in [
        ("core:alert", "/srv/.htaccess: Invalid command", true),
        ("mpm_prefork:error", "AH00161: server reached MaxRequestWorkers setting", true),
        ("core:notice", "AH00052: child pid 9 exit signal Segmentation fault (11)", true),
        ("php:warn", "PHP Warning: require(a.php): Failed to open stream", true),
        ("php:warn", "PHP Warning: Undefined variable $a", false),
        ("ssl:info", "AH02008: the handshake failed", false),
    ] {
        assert_eq!(message(level, text).as_deref(), is_error.then_some(text), "{text}");
    }
    let cause = "WordPress database error Table 'posts' is full";
    let found = message("php:notice", &format!("{cause} for query INSERT INTO posts VALUES (7)"));
    assert_eq!(found.as_deref(), Some(cause));
}

/// In each language, three errors. `#` stands for a value.
const STATEMENTS: [[&str; 3]; 6] = [
    ["[错误] 用户#余额不足", "[错误] 订单#签名校验失败", "[错误] 磁盘已满，无法写入"],
    ["【錯誤】用戶'#'餘額不足", "【錯誤】用戶'#'已停用", "ERROR：用戶「#」不存在"],
    [
        "[エラー] ユーザー#の残高が不足しています",
        "[エラー] ユーザー#が見つかりません",
        "注文#の保存に失敗しました",
    ],
    ["[ข้อผิดพลาด] ผู้ใช้#มียอดเงินไม่พอ", "[ข้อผิดพลาด] ผู้ใช้#ถูกระงับ", "คำสั่งซื้อ#ล้มเหลว"],
    ["[오류] 사용자#의 잔액부족", "[오류] 사용자#의 인증만료", "주문 #번 결제에 실패했습니다"],
    [
        "ОШИБКА: пользователь # заблокирован",
        "ОШИБКА: пользователь # неавторизован",
        "Не удалось сохранить заказ #",
    ],
];

#[test]
fn errors_of_any_script_are_grouped_by_their_statements() {
    let mut groups = std::collections::BTreeSet::new();
    for statement in STATEMENTS.as_flattened() {
        let id = |value: &str| {
            let errors = parse(&format!(
                "2027-01-08 10:00:0{} {}",
                value.len(),
                statement.replace('#', value)
            ));
            errors.first().unwrap_or_else(|| panic!("{statement} is no error")).id()
        };

        assert_eq!([id("9"), id("１０７")], [id("107"), id("107")], "{statement}");
        assert!(groups.insert(id("107")), "{statement}");
    }
}

#[test]
fn quoted_names_and_the_cut_of_a_long_message_make_no_groups() {
    let id = |log: &str| parse(log)[0].id();
    assert_eq!(id("ERROR 用户'张三'不存在"), id("ERROR 用户'李四'不存在"));

    let long = "连接池已经耗尽".repeat(30);
    assert_eq!(id(&format!("ERROR 订单1{long}")), id(&format!("ERROR 订单12345{long}")));
}

#[test]
fn levels_and_denials_are_read_in_any_script() {
    for (line, message) in [
        ("2027年1月8日 10:00:00 严重 磁盘已满", Some("严重 磁盘已满")),
        ("10:00:00 ［ERROR］磁盘已满", Some("［ERROR］磁盘已满")),
        ("[Ошибка] диск заполнен", Some("[Ошибка] диск заполнен")),
        (r#"{"level":"\u9519\u8bef","msg":"\u78c1\u76d8"}"#, Some("磁盘")),
        ("level=오류 msg=디스크", Some("디스크")),
        ("정보 조회 실패", Some("정보 조회 실패")),
        ("[信息] 连接失败，稍后重试", None),
        ("10:00:00 警告：request failed", None),
        ("INFO 登录失败", None),
        ("同步完成：成功10，失败0", None),
        ("检查完成，0个错误，未发现异常，失败率 2%", None),
        ("処理完了、エラーなし", None),
        ("완료, 오류 없음", None),
        (r#"10.0.0.1 - - "GET /search?q=常见错误 HTTP/1.1" 200"#, None),
    ] {
        assert_eq!(parse(line).first().map(|error| &*error.message), message, "{line}");
    }
}

/// These IDs are stored in clusters, with the marks of users who ignore them.
#[test]
fn stored_ids_stay_or_are_inherited() {
    for (log, stored_id, is_kept) in [
        (DJANGO, "75f2b15e", true),
        ("ERROR can't find 'ann' after 3 s", "fc48c3aa", true),
        ("ERROR “a b c” is no UUID, José", "3cd63549", true),
        ("ERROR user 张三 cannot open /tmp/照片.jpg", "2476995b", true),
        ("ERROR 用户107余额不足", "8392b8be", false),
        (
            "Error: 订单7无效\n    at a (/app/a.js:1:2) {\n  [cause]: Error: 表8已锁定\n}",
            "b6c0e9ef",
            false,
        ),
    ] {
        let error = &parse(log)[0];
        let inherits_from = if is_kept { error.id() } else { error.outer_id.clone() };

        assert_eq!(inherits_from, stored_id, "{log}");
        assert_eq!(error.id() == stored_id, is_kept, "{log}");
    }
}

#[test]
fn hints_miss_no_line_that_begins_an_error() {
    let lists = [languages::ERROR_LEVELS, languages::ERROR_PARTS, languages::ERROR_WORDS];
    let latin =
        "ERROR ERRO ERR FATAL FTL PANIC CRITICAL CRIT SEVERE ALERT EMERG E F C failed exception";
    let words = lists.into_iter().chain([latin]).flat_map(str::split_whitespace);
    let forms = ["#", "a #: b", "1 [#] b", "level=# b", "{\"lvl\" : \"#\"}", "{ # }"];
    let mut lines =
        Vec::from_iter(words.flat_map(|word| forms.map(|form| form.replace('#', word))));
    lines.extend(lines.clone().iter().map(|line| line.to_lowercase()));

    let traces = TRACES.iter().map(|(trace, ..)| *trace).chain(CHAINS).flat_map(str::lines);
    lines.extend(traces.chain(STATEMENTS.into_iter().flatten()).map(str::to_owned));
    lines.retain(|line| OpenError::start(line).is_some());
    assert!(lines.len() > 300);

    for line in lines {
        assert!(hint::may_begin_error(&line), "{line}");
    }
    for line in ["INFO transferred to stderr", r#"{"level":"info","error":null}"#, "用户107已登录"]
    {
        assert!(!hint::may_begin_error(line), "{line}");
    }
}

#[test]
fn exception_of_several_lines_says_why() {
    let error = |status: &str, details: &str| {
        let log = format!(
            "Traceback (most recent call last):\n  File \"/app/shop/pay.py\", line 9, in charge\n\
             grpc._channel._InactiveRpcError: <_InactiveRpcError of RPC that terminated with:\n\
             \tstatus = StatusCode.{status}\n\tdetails = \"{details}\"\n\
             \tdebug_error_string = \"UNKNOWN:Error received from peer\"\n>"
        );
        parse(&log).remove(0)
    };
    let refused = error("UNAVAILABLE", "failed to connect to all addresses");
    let large =
        error("RESOURCE_EXHAUSTED", "Received message larger than max (5000000 vs. 4194304)");

    assert!(
        refused.message.ends_with("StatusCode.UNAVAILABLE, failed to connect to all addresses")
    );
    assert_eq!(refused.location, "shop/pay.py:9");
    assert_ne!(refused.id(), large.id());
    assert_eq!(refused.outer_id, large.outer_id);
    assert_eq!(
        large.id(),
        error("RESOURCE_EXHAUSTED", "Received message larger than max (7000000 vs. 4194304)").id()
    );
}
