module chains

go 1.22
