package archive

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// encryptedFolder holds the files of an encrypted archive. Release 2026-12-25 prunes only
	// outside this folder.
	encryptedFolder = "encrypted/"
	// marker is a manifest in a format that release 2026-12-25 does not support, so that this
	// release rejects an encrypted location instead of reporting that it is empty.
	marker       = manifests + "this-location-is-encrypted.json"
	markerFormat = 3
	// keyCheck is an encrypted file without content. It binds the location to its key from the
	// first backup on, and even if all manifests are corrupt.
	keyCheck = "key-check"
	// ageHeader is how every encrypted file begins.
	ageHeader = "age-encryption.org/"
)

// Key encrypts and decrypts the files of an archive.
type Key struct{ identity *age.X25519Identity }

// GenerateKey returns a new key in the text form that ParseKey accepts.
func GenerateKey() (string, error) {
	//lint:ignore SA1019 Earlier releases accept only this kind of key, and must read the backups after a rollback.
	identity, err := age.GenerateX25519Identity()
	if err != nil {
		return "", err
	}
	return identity.String(), nil
}

// ParseKey parses a key file. It skips blank lines and comments, so it accepts the files that
// age-keygen writes. Its errors never quote the text, which may be a secret.
func ParseKey(text string) (*Key, error) {
	var lines []string
	for _, line := range strings.FieldsFunc(text, func(r rune) bool { return r == '\n' || r == '\r' }) {
		if line = strings.TrimSpace(line); line != "" && line[0] != '#' {
			lines = append(lines, strings.ToUpper(line))
		}
	}
	switch {
	case len(lines) == 0:
		return nil, errors.New("it contains no key")
	case len(lines) > 1:
		return nil, errors.New("it must contain exactly one key, but has several lines")
	case strings.HasPrefix(lines[0], "AGE1"):
		return nil, errors.New("it contains a public key, but backups need the secret key")
	case !strings.HasPrefix(lines[0], "AGE-SECRET-KEY-1"):
		return nil, errors.New("its key does not begin with AGE-SECRET-KEY-1")
	}
	identity, err := age.ParseX25519Identity(lines[0])
	if err != nil {
		return nil, errors.New("its key is incomplete or mistyped")
	}
	return &Key{identity}, nil
}

func (k *Key) encrypt(data []byte) ([]byte, error) {
	const overhead = 512 // the header; each 64 KiB also gets a tag of 16 bytes
	out := bytes.NewBuffer(make([]byte, 0, len(data)+len(data)>>12+overhead))
	w, err := age.Encrypt(out, k.identity.Recipient())
	if err != nil {
		return nil, err
	}
	_, err = w.Write(data)
	err = errors.Join(err, w.Close())
	return out.Bytes(), err
}

func (k *Key) decrypt(data []byte) ([]byte, error) {
	r, err := age.Decrypt(bytes.NewReader(data), k.identity)
	if err != nil {
		return nil, err
	}
	out := bytes.NewBuffer(make([]byte, 0, len(data)+bytes.MinRead))
	_, err = io.Copy(out, r)
	return out.Bytes(), err
}

// randomFileName returns the name of an encrypted chunk. A name that was derived from the records
// would let the storage provider confirm a guess about them.
func randomFileName() string {
	var name [32]byte
	_, _ = rand.Read(name[:]) // never fails
	return hex.EncodeToString(name[:])
}

// UseKey checks that the location matches the key, and makes the archive use it. A nil key stands
// for a location without encryption. Call UseKey before any other method.
//
// Release 2026-12-25 can add unencrypted backups to an encrypted location in S3. The archive
// ignores them, and UseKey returns their names.
func (a *Archive) UseKey(ctx context.Context, key *Key) (unencrypted []string, err error) {
	outside, err := a.files.list(ctx, manifests)
	if err != nil {
		return nil, err
	}
	folder := a.files.sub(encryptedFolder)
	inside, err := folder.list(ctx, manifests)
	if err != nil {
		return nil, err
	}
	inside = slices.DeleteFunc(inside, func(f file) bool { return !f.isOwn() })
	encrypted := slices.ContainsFunc(outside, func(f file) bool { return f.name == marker })
	if !encrypted && len(inside) > 0 { // A lifecycle rule of the bucket may have deleted the marker.
		data, err := folder.read(ctx, inside[len(inside)-1].name)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		encrypted = bytes.HasPrefix(data, []byte(ageHeader))
	}
	if key == nil {
		if encrypted {
			return nil, a.needsKey()
		}
		return nil, nil
	}
	for _, f := range outside {
		if f.isOwn() {
			unencrypted = append(unencrypted, backupName(f))
		}
	}
	if !encrypted {
		if err := a.checkUnused(ctx, unencrypted); err != nil {
			return nil, err
		}
	}
	a.root, a.files, a.key = a.files, folder, key
	return unencrypted, a.checkKey(ctx, inside)
}

func (a *Archive) needsKey() error {
	return fault.New(fault.Invalid, "the backups in %s are encrypted", a.location).
		WithRemedy("pass their key with --key-file FILE, or specify a new location for unencrypted backups")
}

// checkUnused rejects a location that has unencrypted backups, or the chunks of an interrupted one.
func (a *Archive) checkUnused(ctx context.Context, backups []string) error {
	if len(backups) > 0 {
		if _, err := a.Read(ctx, backups[0]); fault.KindOf(err) == fault.Invalid { // This is an encryptedFolder.
			return err
		}
	} else if leftovers, err := a.ownFiles(ctx, chunks); err != nil ||
		!slices.ContainsFunc(leftovers, func(f file) bool { return strings.HasSuffix(f.name, ".zst") }) {
		return err
	}
	return fault.New(fault.Invalid, "%s holds backup data that is not encrypted", a.location).
		WithRemedy("omit --key-file to use these backups, or specify a new location for encrypted ones")
}

// checkKey fails if the key decrypts neither the file keyCheck nor any of the listed manifests. One
// success proves the key, because the other files may be corrupt.
func (a *Archive) checkKey(ctx context.Context, list []file) error {
	var rejected bool
	for _, f := range slices.Backward(append(list, file{name: keyCheck})) {
		data, err := a.files.read(ctx, f.name)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		if _, err = a.key.decrypt(data); err == nil {
			return nil
		}
		rejected = rejected || errors.As(err, new(*age.NoIdentityMatchError))
	}
	if rejected {
		return fault.New(fault.Invalid, "the key does not decrypt the backups in %s", a.location).
			WithRemedy("pass the key with which they were created; to change the key, specify a new location")
	}
	return nil
}

// markEncrypted binds the location to the key, and makes release 2026-12-25 reject it.
func (a *Archive) markEncrypted(ctx context.Context) error {
	if _, err := a.load(ctx, keyCheck); err != nil {
		if !errors.Is(err, fs.ErrNotExist) && fault.KindOf(err) != fault.Corrupt {
			return err
		}
		// A concurrent first backup may have bound the location to another key since UseKey.
		list, err := a.ownFiles(ctx, manifests)
		if err == nil {
			err = a.checkKey(ctx, list)
		}
		if err == nil {
			_, err = a.store(ctx, keyCheck, nil)
		}
		if err != nil {
			return err
		}
	}
	if _, err := a.root.read(ctx, marker); errors.Is(err, fs.ErrNotExist) {
		if err := a.root.write(ctx, marker, encode(&Manifest{Format: markerFormat})); err != nil {
			return err
		}
	} else if err != nil {
		return err
	}
	if d, ok := a.root.(*dir); ok {
		d.blockChunks()
	}
	return nil
}

// checkUnchanged fails if a concurrent first backup has bound the location to a key that differs
// from this archive's.
func (a *Archive) checkUnchanged(ctx context.Context) error {
	if a.key != nil {
		return a.checkKey(ctx, nil)
	}
	switch _, err := a.files.read(ctx, marker); {
	case err == nil:
		return a.needsKey()
	case errors.Is(err, fs.ErrNotExist):
		return nil
	default:
		return err
	}
}

// Arguments returns the command-line arguments that select this archive, for remedies. A suggested
// command without the key could store unencrypted data.
func (a *Archive) Arguments() string {
	if a.key != nil {
		return fault.ShellQuote(a.location) + " --key-file FILE"
	}
	return fault.ShellQuote(a.location)
}

// store writes a file, encrypted if the archive has a key, and returns the file's size.
func (a *Archive) store(ctx context.Context, name string, data []byte) (size int64, err error) {
	if a.key != nil {
		if data, err = a.key.encrypt(data); err != nil {
			return 0, err
		}
	}
	return int64(len(data)), a.files.write(ctx, name, data)
}

// load reads a file that store wrote. It fails with Corrupt if the file cannot be decrypted.
func (a *Archive) load(ctx context.Context, name string) ([]byte, error) {
	data, err := a.files.read(ctx, name)
	switch {
	case err != nil:
		return nil, err
	case a.key != nil:
		if data, err = a.key.decrypt(data); err != nil {
			return nil, fault.New(fault.Corrupt, "cannot decrypt %s: it is corrupt, or was encrypted with another key",
				a.shown(name)).WithRemedy("restore another backup")
		}
	case bytes.HasPrefix(data, []byte(ageHeader)):
		return nil, fault.New(fault.Invalid, "the file %s in %s is encrypted", name, a.location).
			WithRemedy("specify the location that contains the folder %q, and pass --key-file FILE",
				strings.TrimSuffix(encryptedFolder, "/"))
	}
	return data, nil
}
