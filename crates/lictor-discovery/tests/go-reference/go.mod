module reference

go 1.22

require github.com/hashicorp/go-sockaddr v1.0.2

require github.com/hashicorp/errwrap v1.0.0 // indirect
