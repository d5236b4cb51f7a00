# CGO_ENABLED=0 GOOS=linux go build -trimpath ./cmd/almanac
# docker build --build-context certs=/etc/ssl/certs -t almanac .
FROM scratch
COPY --from=certs ca-certificates.crt /etc/ssl/certs/
COPY almanac /usr/bin/
# Copying a file creates the volume's directory with the right owner.
COPY --chown=65532:65532 ops/package/volume.txt /data/README
USER 65532:65532
ENV PATH=/usr/bin
VOLUME /data
EXPOSE 7400 7401 7402
ENTRYPOINT ["almanac"]
CMD ["start", "--data-dir=/data/node", "--listen=0.0.0.0:7400", "--peer=0.0.0.0:7401", "--http=0.0.0.0:7402"]
