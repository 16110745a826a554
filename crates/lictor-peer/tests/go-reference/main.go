// Generates certificate chains with random faults, and prints the verdict of Go's verifier on each.
//
// Usage: go run . COUNT
//
// Each line has these fields, separated by tabs: the usage, "ok" or Go's error, the features of the case, the trusted
// certificates, and the presented chain. Certificates are in base64, separated by spaces.
package main

import (
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/base64"
	"fmt"
	"math/big"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"time"
)

// The time of every verification. The Rust test has the same constant.
var now = time.Unix(1_800_000_000, 0)

var random = rand.New(rand.NewSource(1))

type issued struct {
	cert *x509.Certificate
	key  ed25519.PrivateKey
}

// The features of the case that is being generated.
var features []string

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Returns true in percent of the calls, and then records the feature.
func has(percent int, role, feature string) bool {
	if random.Intn(100) >= percent {
		return false
	}
	features = append(features, role+":"+feature)
	return true
}

func newKey() ed25519.PrivateKey {
	seed := make([]byte, ed25519.SeedSize)
	random.Read(seed)
	return ed25519.NewKeyFromSeed(seed)
}

// Creates a certificate for key. If parent is nil, it is self-signed.
func issue(role, name string, key ed25519.PrivateKey, parent *issued) issued {
	isLeaf := role == "leaf"
	year := 365 * 24 * time.Hour
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1 + random.Int63n(1<<30)),
		Subject:               pkix.Name{CommonName: name},
		NotBefore:             now.Add(-year),
		NotAfter:              now.Add(year),
		IsCA:                  !isLeaf,
		BasicConstraintsValid: true,
		MaxPathLen:            -1,
		SubjectKeyId:          key.Public().(ed25519.PublicKey)[:4],
	}
	if has(4, role, "expired") {
		template.NotAfter = now.Add(-time.Second)
	} else if has(4, role, "not-yet-valid") {
		template.NotBefore = now.Add(time.Second)
	}
	if isLeaf && has(20, role, "ca") || !isLeaf && has(3, role, "not-ca") {
		template.IsCA = isLeaf
	} else if has(3, role, "no-constraints") {
		template.IsCA, template.BasicConstraintsValid = false, false
	}
	if template.IsCA && has(20, role, "path-length") {
		template.MaxPathLen = random.Intn(3)
		template.MaxPathLenZero = template.MaxPathLen == 0
	}
	if has(3, role, "no-cert-sign") {
		template.KeyUsage = x509.KeyUsageDigitalSignature
	} else if random.Intn(2) == 0 {
		template.KeyUsage = x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign
	}
	for feature, usage := range []x509.ExtKeyUsage{
		x509.ExtKeyUsageAny, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageCodeSigning,
	} {
		if has(6, role, []string{"any-usage", "server", "client", "code-signing"}[feature]) {
			template.ExtKeyUsage = append(template.ExtKeyUsage, usage)
		}
	}
	if isLeaf && has(70, role, "names") {
		template.DNSNames = []string{"server.dc1.consul"}
	}
	if template.IsCA && has(8, role, "name-constraint") {
		template.PermittedDNSDomains = []string{[]string{"consul", "example"}[random.Intn(2)]}
		template.PermittedDNSDomainsCritical = true
	}
	if has(2, role, "critical-extension") {
		template.ExtraExtensions = []pkix.Extension{{Id: []int{1, 2, 3, 4}, Critical: true, Value: asn1.NullBytes}}
	}
	signer := issued{template, key}
	if parent != nil {
		signer = issued{&x509.Certificate{Subject: parent.cert.Subject}, parent.key}
		if has(2, role, "other-signer") {
			signer.key = newKey()
		}
	}
	der := must(x509.CreateCertificate(random, template, signer.cert, key.Public(), signer.key))
	if isLeaf && has(20, role, "v1") || !isLeaf && has(4, role, "v1") {
		der = toVersion1(der, signer.key)
	}
	return issued{must(x509.ParseCertificate(der)), key}
}

// Removes the version and the extensions, which are the first and the last field, and signs the rest again.
func toVersion1(der []byte, key ed25519.PrivateKey) []byte {
	var cert struct {
		Fields    []asn1.RawValue
		Algorithm asn1.RawValue
		Signature asn1.BitString
	}
	must(asn1.Unmarshal(der, &cert))
	cert.Fields = cert.Fields[1:7]
	cert.Signature.Bytes = ed25519.Sign(key, must(asn1.Marshal(cert.Fields)))
	return must(asn1.Marshal(cert))
}

func encode(certs []*x509.Certificate) (string, *x509.CertPool) {
	pool := x509.NewCertPool()
	var texts []string
	for _, cert := range certs {
		pool.AddCert(cert)
		texts = append(texts, base64.StdEncoding.EncodeToString(cert.Raw))
	}
	return strings.Join(texts, " "), pool
}

func generate() string {
	features = nil
	parent := issue("root", "root", newKey(), nil)
	roots := []*x509.Certificate{parent.cert}
	if has(15, "root", "renewed") {
		roots = append(roots, issue("root", "root", parent.key, nil).cert)
	}
	var intermediates []*x509.Certificate
	for level := random.Intn(4) - 1; level > 0; level-- {
		name, issuer := fmt.Sprint("ca ", level), parent
		parent = issue("intermediate", name, newKey(), &issuer)
		if has(15, "intermediate", "cross-signed") {
			other := issue("root", "other root", newKey(), nil)
			intermediates = append(intermediates, issue("intermediate", name, parent.key, &other).cert)
			if has(50, "root", "other-trusted") {
				roots = append(roots, other.cert)
			}
		}
		if has(8, "intermediate", "trusted") {
			roots = append(roots, parent.cert)
		}
		if !has(3, "intermediate", "missing") {
			intermediates = append(intermediates, parent.cert)
		}
	}
	leaf := issue("leaf", "leaf", newKey(), &parent).cert
	if has(4, "leaf", "trusted") {
		roots = append(roots, leaf)
	}
	random.Shuffle(len(intermediates), func(a, b int) { intermediates[a], intermediates[b] = intermediates[b], intermediates[a] })

	side := random.Intn(2)
	rootText, rootPool := encode(roots)
	chainText, _ := encode(append([]*x509.Certificate{leaf}, intermediates...))
	_, intermediatePool := encode(intermediates)
	_, err := leaf.Verify(x509.VerifyOptions{
		Roots:         rootPool,
		Intermediates: intermediatePool,
		CurrentTime:   now,
		KeyUsages:     []x509.ExtKeyUsage{[]x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}[side]},
	})
	verdict := "ok"
	if err != nil {
		verdict = err.Error()
	}
	return strings.Join([]string{[]string{"server", "client"}[side], verdict, strings.Join(features, " "), rootText, chainText}, "\t")
}

func main() {
	for count := must(strconv.Atoi(os.Args[1])); count > 0; count-- {
		fmt.Println(generate())
	}
}
