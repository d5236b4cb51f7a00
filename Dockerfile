# CGO_ENABLED=0 GOOS=linux go build -trimpath ./cmd/almanac
# ops/package/licenses >THIRD_PARTY_LICENSES
# docker build --build-context certs=/etc/ssl/certs -t almanac .
FROM scratch
COPY --from=certs ca-certificates.crt /etc/ssl/certs/
COPY almanac /usr/bin/
COPY LICENSE THIRD_PARTY_LICENSES /usr/share/doc/almanac/
# Copying a file creates its directory with the right owner.
COPY --chown=65532:65532 ops/package/tmp.txt /tmp/README
COPY --chown=65532:65532 ops/package/volume.txt /data/README
USER 65532:65532
ENV PATH=/usr/bin
VOLUME /data
EXPOSE 7400 7401 7402
ENTRYPOINT ["almanac"]
CMD ["start", "--data-dir=/data/node", "--listen=0.0.0.0:7400", "--peer=0.0.0.0:7401", "--http=0.0.0.0:7402"]
