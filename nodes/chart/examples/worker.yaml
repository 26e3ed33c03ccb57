# A worker for the release `aegis`, in the same namespace:
#   kubectl exec aegis-0 -c node -- aegis topic create mails
#   kubectl exec aegis-0 -c node -- \
#       aegis keys issue mailer --consumer --topic mails --queue senders |
#       kubectl create secret generic mailer --from-file=credential=/dev/stdin
#   kubectl apply -f worker.yaml
# Your own image would have the code, and need no ConfigMap.
apiVersion: v1
kind: ConfigMap
metadata:
  name: mailer
data:
  mailer.py: |
    import logging

    from aegis_cluster import LeasedMessage, Worker


    async def send(mail: LeasedMessage) -> None:
        logging.info("sent to %s", mail.payload)


    jobs = Worker("mails", "senders", send)
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: mailer
spec:
  replicas: 1
  selector:
    matchLabels: {app: mailer}
  template:
    metadata:
      labels: {app: mailer}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60 # longer than a job: SIGTERM lets those finish that have begun
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: aegis-cluster:0.8.0.dev0
          workingDir: /app
          # Without the address, it would listen at loopback, which no probe reaches.
          command: [aegis, worker, "mailer:jobs", --health, "0.0.0.0:8080", --log-format, json]
          env:
            - {name: AEGIS_BOOTSTRAP, value: "tcp://aegis:7101"}
            - {name: AEGIS_CREDENTIAL_FILE, value: /etc/mailer/credential}
          # Not for liveness: a restart does not help while the cluster is down.
          readinessProbe:
            httpGet: {path: /health, port: 8080}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: code, mountPath: /app}
            - {name: credential, mountPath: /etc/mailer}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: code, configMap: {name: mailer}}
        - {name: credential, secret: {secretName: mailer, defaultMode: 288}} # 0440
        - {name: tmp, emptyDir: {}}
