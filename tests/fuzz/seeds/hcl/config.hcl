# comment
server = true
retry_join = ["a:8301", "${b}"]
ports { http = 0x2134 }
service "web" {
  weight = 1.5e3 /* comment */
  text = <<-END
    \u00e9
    END
}
